# SPDX-License-Identifier: Apache-2.0
"""The Trainer script that night.py starts on each host, in the folder that stands for its disk.

It appends a line with the time to ../<that folder>.log for each event.
"""

from __future__ import annotations

import argparse
import os
import time
import zlib
from pathlib import Path
from typing import Any

ROWS, TOKENS, WARM_UP = 200, 32, 4


def log(kind: str, value: object) -> None:
    with Path.cwd().with_suffix(".log").open("a", encoding="utf-8") as file:
        file.write(f"{kind} {value} {time.time()}\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--save-every", type=int, default=0)
    parser.add_argument("--sleep", type=float, default=0)
    options = parser.parse_args()
    log("started", os.getpid())  # The imports take seconds, and a kill may strike them too.

    import torch
    import transformers
    from scape.integrations.trainer import Trainer

    class Events(transformers.TrainerCallback):  # type: ignore[misc]
        def on_train_begin(self, _args: Any, state: Any, *_: Any, **__: Any) -> None:
            log("loaded", state.global_step)

        def on_step_begin(self, _args: Any, state: Any, *_: Any, **__: Any) -> None:
            log("began", state.global_step + 1)
            time.sleep(options.sleep)

        def on_step_end(self, _args: Any, state: Any, *_: Any, **__: Any) -> None:
            log("step", state.global_step)

    transformers.set_seed(0)
    model = transformers.AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32)
    rows = [row[: TOKENS - i % 8] for i, row in enumerate(torch.randint(1000, (ROWS, TOKENS)))]
    args = transformers.TrainingArguments(
        "out",
        max_steps=options.steps,
        per_device_train_batch_size=1,
        save_strategy="steps" if options.save_every else "no",
        save_steps=options.save_every or 1,
        save_total_limit=2,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(
        model,
        args,
        train_dataset=[{"input_ids": row, "labels": row} for row in rows],
        callbacks=[Events()],
        scape={"recipe": "recommended", "ramp_steps": WARM_UP},
    )
    trainer.train(resume_from_checkpoint=True)
    log("weights", zlib.crc32(b"".join(p.detach().numpy().tobytes() for p in model.parameters())))


if __name__ == "__main__":
    main()
