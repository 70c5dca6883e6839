# SPDX-License-Identifier: Apache-2.0
"""Exports the models of Transformers and PEFT in the layouts that their from_pretrained() reads."""

import json
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import torch

from .folder import CheckpointError

ADAPTER_FILE = "adapter_model.safetensors"


def config_of(module: Any) -> dict[str, Any]:
    """Returns what the export needs to know of such a model, or {} for any other."""
    adapters, name = getattr(module, "peft_config", {}), getattr(module, "active_adapter", None)
    if isinstance(name, str) and name in adapters:
        config = {**adapters[name].to_dict(), "inference_mode": True}
        text = json.dumps(config, default=lambda x: sorted(x) if isinstance(x, set) else str(x))
        return {"adapter": name, "config": text}
    if hasattr(module, "save_pretrained") and hasattr(getattr(module, "config", 0), "to_dict"):
        kinds = type(getattr(module.save_pretrained, "__self__", module)).__mro__
        name = next((k.__name__ for k in kinds if k.__module__.startswith("transformers.")), "")
        generation = getattr(module, "generation_config", None)
        configs = {"config": module.config, "generation": generation}
        texts = {
            k: json.dumps(c.to_dict(), default=str, skipkeys=True)
            for k, c in configs.items()
            if hasattr(c, "to_dict")
        }
        return {"class": name, **texts}
    return {}


def adapter_in(
    weights: Mapping[str, Any], config: Mapping[str, Any], trained: Collection[str]
) -> dict[str, Any]:
    """Returns the adapter's tensors, and any other `trained` ones, under the names of PEFT."""
    name, found = config.get("adapter", "default"), {}
    for key, tensor in weights.items():
        if name in (words := key.split(".")):
            del words[len(words) - 1 - words[::-1].index(name)]
            found[".".join(word for word in words if word != "modules_to_save")] = tensor
    if not found or any(key.startswith("prompt_encoder.") for key in found):
        raise CheckpointError(f"scape: the module's layers have no PEFT adapter '{name}'")
    others = (key for key in trained if name not in key.split("."))
    return {**found, **{key: weights[key] for key in others}}


def save_model(weights: Mapping[str, Any], config: Mapping[str, Any], folder: Path) -> None:
    """Passes the weights through save_pretrained(), which gives them the names of the Hub."""
    if not config.get("class"):
        raise CheckpointError("scape: no model of Transformers or PEFT was saved; name a file")
    import transformers

    kind: Any = getattr(transformers, config["class"], None)
    if not hasattr(kind, "from_pretrained") or getattr(kind, "config_class", None) is None:
        raise CheckpointError(f"scape: Transformers has no model {config['class']}; name a file")
    with torch.device("meta"):
        model = kind(kind.config_class.from_dict(json.loads(config["config"])))
    missing, unexpected = model.load_state_dict(weights, strict=False, assign=True)
    if differing := missing + unexpected:
        raise CheckpointError(f"scape: {config['class']} differs in '{differing[0]}'; name a file")
    model.tie_weights()
    if "generation" in config:
        generation = json.loads(config["generation"])
        model.generation_config = transformers.GenerationConfig.from_dict(generation)
    model.save_pretrained(folder)
