# SPDX-License-Identifier: Apache-2.0
"""Classifiers and a generative model of small images."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from .dataset import DatasetWorkload
from .fashion_mnist import CLASSES, PIXELS, SIDE

HELD_OUT = 4096
FLOW_WIDTH, TIME_FEATURES = 256, 12
MLP_WIDTH, WIDE_WIDTH = 128, 1024


class Residual(nn.Sequential):  # type: ignore[misc,unused-ignore]
    def forward(self, inputs: Tensor) -> Tensor:
        return inputs + super().forward(inputs)


def convolution(inputs: int, outputs: int, stride: int = 1) -> list[nn.Module]:
    layer = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
    return [layer, nn.BatchNorm2d(outputs), nn.ReLU()]


class Perceptron(DatasetWorkload):
    """A classifier with two hidden layers. The `wide` one also has LayerNorm, and uses GELU."""

    def __init__(self, images: Tensor, wide: bool) -> None:
        width = WIDE_WIDTH if wide else MLP_WIDTH
        layers: list[nn.Module] = []
        for inputs in (PIXELS, width):
            layers.append(nn.Linear(inputs, width))
            layers += [nn.LayerNorm(width), nn.GELU()] if wide else [nn.ReLU()]
        super().__init__(nn.Sequential(*layers, nn.Linear(width, CLASSES)), images, HELD_OUT)

    def loss(self, batch: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.module(batch[:, :PIXELS]), batch[:, PIXELS].long())


class ResNet(DatasetWorkload):
    """Each rank normalizes its own batch. All ranks update one set of running statistics."""

    def __init__(self, images: Tensor) -> None:
        layers = convolution(1, 16)
        for channels in (32, 64):
            layers += convolution(channels // 2, channels, stride=2)
            layers.append(Residual(*convolution(channels, channels)))
        layers += [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, CLASSES)]
        super().__init__(nn.Sequential(*layers), images, HELD_OUT)

    def loss(self, batch: Tensor) -> Tensor:
        logits = self.module(batch[:, :PIXELS].reshape(-1, 1, SIDE, SIDE))
        return nn.functional.cross_entropy(logits, batch[:, PIXELS].long())


class FlowMatching(DatasetWorkload):
    """An MLP predicts the velocity at a random time on the line from an image to Gaussian noise."""

    def __init__(self, images: Tensor) -> None:
        width = FLOW_WIDTH
        layers: list[nn.Module] = [nn.Linear(PIXELS + TIME_FEATURES, width)]
        for _ in range(2):
            mlp = (nn.Linear(width, width), nn.SiLU(), nn.Linear(width, width))
            layers.append(Residual(nn.LayerNorm(width), *mlp))
        layers.append(nn.Linear(width, PIXELS))
        super().__init__(nn.Sequential(*layers), images[:, :PIXELS], HELD_OUT)

    def batch_of(self, examples: Tensor, generator: torch.Generator) -> Tensor:
        noise = torch.randn(examples.shape, generator=generator)
        return torch.cat([examples, noise, torch.rand(len(examples), 1, generator=generator)], 1)

    def loss(self, batch: Tensor) -> Tensor:
        images, noise, times = batch.split([PIXELS, PIXELS, 1], 1)
        features = torch.cos(times * torch.arange(1, TIME_FEATURES + 1))
        velocity = self.module(torch.cat([images.lerp(noise, times), features], 1))
        return nn.functional.mse_loss(velocity, noise - images)
