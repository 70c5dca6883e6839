# SPDX-License-Identifier: Apache-2.0
include(../client.cmake)
scape_add_client(ea9d5b1)
