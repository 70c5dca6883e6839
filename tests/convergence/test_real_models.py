# SPDX-License-Identifier: Apache-2.0
"""The suite real_models, with tiny local models of the same architectures."""

import math
from dataclasses import replace

import pytest
import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers

from bench.convergence import real_language
from bench.convergence.corpus import Corpus
from bench.convergence.files import ROOT
from bench.convergence.gap_table import gap_tables
from bench.convergence.native import Library
from bench.convergence.real_language import CONTEXT, IGNORED, MASKED, OBJECTIVES, SPANS
from bench.convergence.real_models import REAL_MODELS
from bench.convergence.settings import parse_runs
from bench.convergence.snapshots import Snapshots
from bench.convergence.store import Result, Store
from bench.convergence.suites import RECOMMENDED, select, with_baselines
from bench.convergence.table import sections_of
from bench.convergence.training import fit, make_method, make_workload

torch.set_num_threads(1)

SPECIAL = {f"{name}_token": f"<{name}>" for name in ("pad", "eos", "cls", "sep", "mask")}
SENTINELS = [f"<extra_id_{span}>" for span in range(SPANS)]
WORDS = [*SPECIAL.values(), *(f"w{number}" for number in range(200)), *SENTINELS]
NEOX = transformers.GPTNeoXConfig(
    hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=1
)
GPT2 = transformers.GPT2Config(n_embd=16, n_layer=1, n_head=1)
CONFIGS = {
    **dict.fromkeys(("pythia_14m", "pythia_70m", "new_pythia"), NEOX),
    **dict.fromkeys(("distilgpt2_lora", "new_gpt2"), GPT2),
    "t5_small": transformers.T5Config(d_model=16, d_kv=16, d_ff=16, num_layers=1, num_heads=1),
    "distilbert": transformers.DistilBertConfig(dim=16, hidden_dim=16, n_layers=1, n_heads=1),
}


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    backend = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=backend, additional_special_tokens=SENTINELS, **SPECIAL
    )
    folders = {name: tmp_path_factory.mktemp(name) for name in CONFIGS}
    torch.manual_seed(0)
    for name, config in CONFIGS.items():
        config.vocab_size = len(WORDS)
        model = OBJECTIVES[REAL_MODELS[name].objective].loader.from_config(config)
        if (bias := model.get_output_embeddings().bias) is not None:
            torch.nn.init.normal_(bias, std=0.1)
        model.save_pretrained(folders[name])
        tokenizer.save_pretrained(folders[name])
    return folders


def corpus_of(documents):
    """Document i has the words w50 to w52, and w(100 + i). The second starts with the only w7."""
    corpus = Corpus()
    texts = [f"w50 w51 w52 w{100 + number} " * 140 for number in range(documents)]
    texts[1] = f"w7 {texts[1]}"
    corpus.pages = corpus.modules = texts
    return corpus


@pytest.fixture
def set_up(folders, monkeypatch, tmp_path):
    for name, folder in folders.items():
        monkeypatch.setitem(
            REAL_MODELS, name, replace(REAL_MODELS[name], name=str(folder), config=())
        )
    for objective in OBJECTIVES.values():
        monkeypatch.setattr(objective, "held_out_rows", 16)
    monkeypatch.setattr(real_language.RealLanguage, "validation_rows", 2)
    library = Library(ROOT / "include", ROOT / "build/convergence")

    def set_up(name, settings="method=dense", documents=20):
        if name == "distilgpt2_lora":
            pytest.importorskip("peft")
        (run,) = parse_runs(f"workload={name} steps=10 lr=1e-2 {settings}")
        library.build({run.target} - {""}, jobs=1)
        workload = make_workload(run, corpus_of(documents), Library(ROOT / "include", tmp_path))
        return run, workload, make_method(run, workload, library)

    return set_up


def words_of(workload, numbers):
    return [WORDS[token] for token in workload.vocabulary[numbers].flatten()]


@pytest.mark.parametrize("name", REAL_MODELS)
def test_a_model_learns_with_the_recommended_settings(set_up, name):
    run, workload, method = set_up(name, RECOMMENDED)
    before = workload.validation_loss(workload.initial)
    result = fit(run, workload, method, print)
    assert result.loss < before
    assert len(result.validation) == 5 and result.validation[-1] < result.validation[0]
    trains_embedding = workload.module.get_input_embeddings().weight.requires_grad
    assert trains_embedding == (name != "distilgpt2_lora")


@pytest.mark.parametrize("name", REAL_MODELS)
def test_dense_and_sparse_ranks_get_the_same_mean_gradient(set_up, name):
    def last_gradient(settings):
        run, workload, method = set_up(name, f"steps=2 lr=0 clip=0 {settings}")
        fit(run, workload, method, print)
        return method.gradients.mean(0)

    dense = last_gradient("method=dense")
    tolerance = 1e-2 if REAL_MODELS[name].autocast else 1e-5
    assert (last_gradient("") - dense).norm() < tolerance * dense.norm()


def test_rare_tokens_stay_and_whole_documents_are_held_out(set_up):
    _, workload, _ = set_up("pythia_14m")
    held_out, training = (
        set(words_of(workload, x)) for x in (workload.held_out, workload.training)
    )
    assert held_out == {"w50", "w51", "w52", "w100", "w110"}
    assert training & held_out == {"w50", "w51", "w52"}
    assert "w7" in training
    assert words_of(workload, slice(None)) == [
        word for word in WORDS if word in {*held_out, *training, *SPECIAL.values(), *SENTINELS}
    ]


def test_too_little_validation_text_is_refused(set_up):
    with pytest.raises(ValueError, match="have 8 rows of 65 tokens"):
        set_up("pythia_14m", documents=10)


@pytest.mark.parametrize("name", ["pythia_14m", "distilgpt2_lora", "t5_small", "distilbert"])
def test_the_cut_vocabulary_keeps_the_logits(set_up, folders, name):
    _, workload, _ = set_up(name)
    whole = workload.loader.from_pretrained(folders[name])

    def logits(model, ids):
        return model(ids, **({"decoder_input_ids": ids} if name == "t5_small" else {})).logits

    rows = workload.training[:2]
    expected = logits(whole, workload.vocabulary[rows])[..., workload.vocabulary]
    torch.testing.assert_close(logits(workload.module, rows), expected)
    inputs, outputs = (
        workload.module.get_input_embeddings(),
        workload.module.get_output_embeddings(),
    )
    assert (inputs.weight is outputs.weight) == (name != "pythia_14m")


def test_only_the_model_from_random_weights_depends_on_the_seed(set_up):
    for name in ("pythia_14m", "new_pythia"):
        first, second = (set_up(name, f"method=dense seed={seed}")[1].initial for seed in (1, 2))
        assert torch.equal(first, second) == (name == "pythia_14m")


def test_masked_tokens_are_the_only_targets(set_up):
    _, workload, _ = set_up("distilbert")
    rows = workload.training[:8]
    for row, (inputs, targets) in zip(rows, workload.batch_of(rows, torch.Generator())):
        chosen = targets != IGNORED
        assert len(inputs) == CONTEXT and chosen.sum() == MASKED
        assert words_of(workload, inputs[chosen]).count("<mask>") in (MASKED - 2, MASKED - 1)
        restored = words_of(workload, targets.where(chosen, inputs))
        assert restored == ["<cls>", *words_of(workload, row), "<sep>"]


def test_masked_spans_and_their_targets_restore_the_text(set_up):
    _, workload, _ = set_up("t5_small")
    rows = workload.training[:8]
    batch = workload.batch_of(rows, torch.Generator())
    for row, corrupted in zip(rows, batch):
        inputs, targets, rest = " ".join(words_of(workload, corrupted)).split("<eos>")
        assert not rest and len(targets.split()) == MASKED + SPANS
        for sentinel in reversed(SENTINELS):
            targets, span = targets.split(sentinel)
            assert span.split()
            inputs = inputs.replace(sentinel, span)
        assert inputs.split() == words_of(workload, row)
    workload.autocast, workload.module.config.decoder_start_token_id = False, 0
    inputs, labels = (batch[:, : -MASKED - SPANS - 1], batch[:, -MASKED - SPANS - 1 :].contiguous())
    torch.testing.assert_close(workload.loss(batch), workload.module(inputs, labels=labels).loss)


def test_a_resumed_run_keeps_its_validation_curve(set_up, tmp_path):
    def interrupt(status):
        if status.startswith("7/"):
            raise InterruptedError

    with pytest.raises(InterruptedError):
        fit(*set_up("t5_small"), interrupt, Snapshots(tmp_path / "snapshots", period=0))
    resumed = fit(*set_up("t5_small"), print, Snapshots(tmp_path / "snapshots"))
    whole = fit(*set_up("t5_small"), print)
    assert (resumed.loss, resumed.validation) == (whole.loss, whole.validation)


def test_the_suite_pairs_each_cell_with_one_dense_run():
    runs = select(["real_models"])
    assert with_baselines(runs) == runs and len(runs) == 2 * (2 * len(REAL_MODELS) + 2)
    for name, real in REAL_MODELS.items():
        assert {run.lr for run in runs if run.workload == name} == {real.rate, 4 * real.rate}
    (run,) = parse_runs("workload=pythia_70m")
    assert (run.lr, run.beta2, run.weight_decay, run.clip) == (5e-5, 0.999, 0, 1)
    assert run.lr_at(0) == 2 * run.lr_at(100) == 5e-5
    assert run.evaluation_steps == [40, 80, 120, 160, 200]


def test_a_result_depends_only_on_its_own_text(tmp_path):
    def names(corpus):
        store = Store(tmp_path, corpus, Library(ROOT / "include", tmp_path))
        runs = parse_runs("workload=pythia_14m,pythia_70m,mlp method=dense")
        return [store.path(run).name for run in runs]

    changed = corpus_of(20)
    changed.modules = changed.modules[1:]
    before, after = names(corpus_of(20)), names(changed)
    assert before[0] == after[0] and before[1] != after[1]
    assert before[2] == after[2]


def test_the_table_has_each_gap_at_the_same_rate_and_their_mean():
    def table(losses):
        runs = select(["real_models"], only="workload=pythia_14m,t5_small")
        results = {
            run: Result(loss, 1, 1, 1, validation=[loss + 1, loss])
            for run, loss in zip(runs, losses)
            if loss
        }
        lines = gap_tables(sections_of(results)).splitlines()[4:-1]
        return [[text.strip() for text in line.split("|")[1:-1]] for line in lines]

    # Dense training and scape alternate. The run of 1000 steps lacks its dense run.
    assert table([4, 4.04, 2, 1.96, 1, 1.03, 1, 1.05, None, 9, 3, 3.09]) == [
        ["pythia_14m weights=bfloat16", "", "0.0001", "3.0000", "3.0900", "+3.00 %", "+2.25 +3.00"],
        ["pythia_14m", "", "0.0001", "4.0000", "4.0400", "+1.00 %", "+0.80 +1.00"],
        ["pythia_14m", "", "0.0004", "2.0000", "1.9600", "-2.00 %", "-1.33 -2.00"],
        ["t5_small", "yes", "0.0003", "1.0000", "1.0300", "+3.00 %", "+1.50 +3.00"],
        ["t5_small", "yes", "0.0012", "1.0000", "1.0500", "+5.00 %", "+2.50 +5.00"],
        ["mean of 5", "", "", "", "", "+2.00 %", ""],
        ["mean of 2", "yes", "", "", "", "+4.00 %", ""],
    ]
    assert table([4, math.nan, 2, 2])[-1][5] == "+nan %"  # A divergence must not be averaged away.
    assert not gap_tables(sections_of({run: Result(1, 1, 1, 1) for run in select(["rates"])}))
