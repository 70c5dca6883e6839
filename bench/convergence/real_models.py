# SPDX-License-Identifier: Apache-2.0
"""The published models of the suite real_models, and how each is usually trained."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

# These are the defaults of Hugging Face's Trainer.
FINE_TUNING = {
    "steps": 200,
    "beta2": 0.999,
    "weight_decay": 0.0,
    "warmup": 0.0,
    "schedule": "linear",
}
PRETRAINING = {"steps": 800, "weight_decay": 0.01}


@dataclass(frozen=True)
class RealModel:
    name: str  # The Hugging Face Hub knows the model by this name.
    rate: float  # Common practice gave this learning rate, without a search.
    objective: Literal["next_token", "masked_tokens", "masked_spans"] = "next_token"
    text: Literal["pages", "modules"] = "pages"  # Corpus has the documents under this name.
    start: Literal["pretrained", "lora", "random"] = "pretrained"
    autocast: bool = False  # The model computes in bfloat16, on every machine.
    held_out: bool = False  # No rule or constant of scape may be chosen on this model.
    # These entries of the published configuration are replaced, from random weights only.
    config: tuple[tuple[str, int], ...] = ()

    @property
    def defaults(self) -> dict[str, Any]:
        """The settings in which its runs differ from Run's defaults."""
        schedule = PRETRAINING if self.start == "random" else FINE_TUNING
        return {"ranks": 2, "batch": 8, "lr": self.rate, **schedule}


REAL_MODELS = {
    "pythia_14m": RealModel("EleutherAI/pythia-14m", 1e-4),
    "pythia_70m": RealModel("EleutherAI/pythia-70m", 5e-5, text="modules"),
    "new_pythia": RealModel("EleutherAI/pythia-14m", 1e-3, start="random"),
    "new_gpt2": RealModel(
        "openai-community/gpt2",
        1e-3,
        start="random",
        held_out=True,
        config=(("n_embd", 128), ("n_head", 4), ("n_layer", 4), ("n_positions", 64)),
    ),
    "distilgpt2_lora": RealModel("distilbert/distilgpt2", 2e-4, start="lora", autocast=True),
    "t5_small": RealModel("google-t5/t5-small", 3e-4, "masked_spans", autocast=True, held_out=True),
    "distilbert": RealModel(
        "distilbert/distilbert-base-uncased", 5e-5, "masked_tokens", autocast=True, held_out=True
    ),
}
