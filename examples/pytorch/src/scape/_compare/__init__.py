# SPDX-License-Identifier: Apache-2.0
"""`scape.compare`, which trains a model with AdamW and with scape on one machine."""
