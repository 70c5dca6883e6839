# SPDX-License-Identifier: Apache-2.0
"""`python -m scape.export` writes folders that Transformers and PEFT read."""

import peft
import pytest
import scape
import torch
import torch.distributed as dist
import transformers
from forking import on_ranks
from safetensors.torch import load_file
from scape import export

pytestmark = pytest.mark.gloo_only("the files do not depend on the device")
TOKENS = torch.arange(16).view(2, 8)


def base(kind):
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1}
    config = transformers.GPTNeoXConfig(
        vocab_size=48, num_attention_heads=2, tie_word_embeddings=kind == "tied", **sizes
    )
    return transformers.AutoModelForCausalLM.from_config(config)


@pytest.mark.parametrize("kind", ["renamed", "tied", "adapter"])
@on_ranks(2)
def test_from_pretrained_reads_the_export(tmp_path, kind):
    model = base(kind)
    if kind == "adapter":
        how = {"bias": "all", "use_dora": True, "modules_to_save": ["final_layer_norm"]}
        model = peft.get_peft_model(model, peft.LoraConfig(r=4, task_type="CAUSAL_LM", **how))
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = scape.SparseAdamW(trained, 1e-2, model=model, ramp_steps=2, delay=1)
    checkpoints = scape.Checkpoints(tmp_path / "saved", {"model": model, "optimizer": optimizer})
    for _ in range(4):
        model(input_ids=TOKENS + dist.get_rank(), labels=TOKENS).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    checkpoints.save(4)
    checkpoints.wait()
    optimizer.deliver()
    if dist.get_rank() == 0:
        export.main([str(tmp_path / "saved"), f"{tmp_path}/ours/"])
        model.save_pretrained(tmp_path / "theirs")
        ours, theirs = (
            load_file(*(tmp_path / x).glob("*.safetensors")) for x in ("ours", "theirs")
        )
        if kind == "adapter":
            loaded = peft.PeftModel.from_pretrained(base(kind), tmp_path / "ours")
            assert not any("base_layer.weight" in key for key in ours)
        else:
            loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "ours")
            assert ours.keys() == theirs.keys()
        assert torch.equal(loaded.eval()(TOKENS).logits, model.eval()(TOKENS).logits)
