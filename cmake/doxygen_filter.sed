# SPDX-License-Identifier: Apache-2.0
# Adapts the headers' comments to Doxygen's markup.
# Otherwise this sentence would continue the last @param.
s|^( *//!) Throws ([a-z]+_error) |\1 @throws \2 |
