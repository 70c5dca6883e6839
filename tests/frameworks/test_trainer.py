# SPDX-License-Identifier: Apache-2.0
"""What is particular to Hugging Face's Trainer."""

from __future__ import annotations

import multiprocessing
import os

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import transformers
import workload as w
from accelerate import PartialState
from forking import on_ranks
from scape.integrations.trainer import Trainer
from scripts import training_arguments, with_trainer


class Seq2SeqTrainer(Trainer, transformers.Seq2SeqTrainer):
    pass


@on_ranks(2)
def test_mixin_with_own_adamw_and_no_clipping(tmp_path):
    runs = [w.Run(tmp_path / "ddp"), w.Run(tmp_path / "dense", w.DENSE)]
    for run in runs:
        optimizer = torch.optim.AdamW(run.model.parameters(), lr=1e-4, eps=w.EPS)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-4, total_steps=4)
        args = transformers.Seq2SeqTrainingArguments
        changes = {"max_steps": 4, "max_grad_norm": 0, "save_strategy": "no"}
        with_trainer(run, Seq2SeqTrainer, (optimizer, scheduler), arguments_class=args, **changes)
    ddp, dense = runs
    assert scheduler.optimizer is dense.trainer.optimizer.optimizer
    assert dense.norms == pytest.approx(ddp.norms, rel=1e-5)
    assert (dense.weights() - ddp.weights()).abs().max() <= 1e-6
    assert dense.trainer.evaluate(w.examples())["eval_loss"] > 0
    dense.trainer.lr_scheduler = None
    dense.trainer.train()
    assert dense.trainer.optimizer.optimizer.report()["step"] == 7


@pytest.mark.gloo_only("both ranks act as local rank 0, and would share its GPU")
@on_ranks(2)
def test_own_optimizer_saved_on_each_node(tmp_path):
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", MASTER_ADDR="127.0.0.1")
    # With LoRA, because Transformers writes a whole model on rank 0 alone.
    own = tmp_path / f"node-{dist.get_rank()}"
    runs = [w.Run(own, {}, "lora"), w.Run(own / "resumed", {}, "lora", resume=own)]
    for run in runs:
        optimizer = scape.SparseAdamS(run.model.parameters(), ramp_steps=2, model=run.model)
        with_trainer(run, optimizers=(optimizer, None), save_on_each_node=True)
        assert run.trainer.optimizer.optimizer is optimizer
    assert PartialState().is_local_main_process
    assert torch.equal(runs[0].weights(), runs[1].weights())


@on_ranks(2)
def test_refusals(tmp_path):
    model = w.llama()

    def train(scape=None, **changes):
        args = training_arguments(tmp_path)
        vars(args).update(changes)
        Trainer(model, args, train_dataset=w.examples(), scape=scape).train()

    for message, arguments in {
        "the optimizer is SGD": {"optim": "sgd"},
        "set max_grad_norm in TrainingArguments": {"scape": {"max_grad_norm": 1}},
        "'densty' is not one of the options": {"scape": {"densty": 0.1}},
        ".*deepspeed": {"deepspeed": "config.json"},
        ".*fsdp": {"fsdp": True},
        "with enable_jit_checkpoint": {"enable_jit_checkpoint": True},
    }.items():
        with pytest.raises((TypeError, ValueError), match=f"^scape: {message}"):
            train(**arguments)


@on_ranks(2)
def test_tied_model_with_evaluation(tmp_path):
    def model_init():
        config = w.llama().config
        config.tie_word_embeddings = True
        return transformers.LlamaForCausalLM(config)

    evaluation = {"eval_strategy": "steps", "eval_steps": 2, "eval_on_start": True}
    args = training_arguments(
        tmp_path, max_steps=4, save_steps=2, load_best_model_at_end=True, **evaluation
    )
    data = {"train_dataset": w.examples(), "eval_dataset": w.examples()[:4]}
    trainer = Trainer(model_init=model_init, args=args, **data)
    trainer.train()
    expected = w.flat(trainer.model.parameters())
    trainer.train(str(tmp_path / "checkpoint-2"))
    assert torch.equal(w.flat(trainer.model.parameters()), expected)


def save_on_two_ranks(folder):
    with_trainer(w.Run(folder, {}), max_steps=1)


def one_process(folder, device_type):
    first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    os.environ["CUDA_VISIBLE_DEVICES"] = first_gpu  # Trainer would use all
    machine.use(device_type, 0)
    args = training_arguments(folder / "alone", max_steps=2)
    trainer = Trainer(w.llama(), args, train_dataset=w.examples(), scape={"density": 0.1})
    with pytest.warns(UserWarning, match="^scape: torch.distributed is not initialized"):
        trainer.train()
    assert type(trainer.optimizer.optimizer) is torch.optim.AdamW
    trainer.train(resume_from_checkpoint=True)
    with pytest.raises(ValueError, match="^scape: .*--nproc_per_node=1"):
        trainer.train(str(folder / "checkpoint-1"))


def test_one_process_keeps_adamw(launch, tmp_path, device_type):
    launch(save_on_two_ranks)
    process = multiprocessing.get_context("fork").Process(
        target=one_process, args=[tmp_path, device_type]
    )
    process.start()
    process.join()
    assert process.exitcode == 0


@pytest.mark.gloo_only("it is about ranks without a GPU")
@on_ranks(2)
def test_cpu_ranks_without_use_cpu(tmp_path):
    del os.environ["ACCELERATE_USE_CPU"]
    arguments = transformers.TrainingArguments(str(tmp_path), report_to="none")
    with pytest.raises(ValueError, match=r"2 ranks but .*use_cpu=True"):
        Trainer(torch.nn.Linear(1, 1), arguments, scape={})
