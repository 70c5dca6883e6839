# SPDX-License-Identifier: Apache-2.0
# Adapts the headers' comments to Doxygen's markup.
# Otherwise this sentence would continue the last @param.
s|^( *//!) Throws ([a-z]+_error) |\1 @throws \2 |
# @param takes the names of parameters, not those of their members.
/@param/s|([a-z_]+)\.[a-z_]+, [a-z_]+\.[a-z_]+  |\1  |
