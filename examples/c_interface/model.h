// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A linear map with a bias, which stands in for a trainer's model.

enum { inputs = 64, outputs = 32, matrix_length = outputs * inputs, batch = 8 };

typedef struct {
  float w[outputs][inputs];
  float b[outputs];
} parameters;

static inline float random_value(unsigned* state) {
  *state = *state * 1664525U + 1013904223U;
  return (float)(*state >> 8) * 0x1p-23F - 1;
}

//! Returns the loss on the batch that `seed` generates, and writes its gradient.
static inline float forward_and_backward(parameters const* weights, parameters* gradient,
                                         unsigned seed) {
  float x[batch][inputs], loss = 0;
  for (int n = 0; n < batch; ++n)
    for (int i = 0; i < inputs; ++i) x[n][i] = random_value(&seed);
  for (int o = 0; o < outputs; ++o) {
    gradient->b[o] = 0;
    for (int i = 0; i < inputs; ++i) gradient->w[o][i] = 0;
    for (int n = 0; n < batch; ++n) {
      float error = weights->b[o] - (x[n][o] - x[n][o + outputs] + 1) / 2;
      for (int i = 0; i < inputs; ++i) error += weights->w[o][i] * x[n][i];
      loss += error * error / (batch * outputs);
      gradient->b[o] += 2 * error / (batch * outputs);
      for (int i = 0; i < inputs; ++i) gradient->w[o][i] += 2 * error * x[n][i] / (batch * outputs);
    }
  }
  return loss;
}
