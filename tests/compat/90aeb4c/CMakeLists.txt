# SPDX-License-Identifier: Apache-2.0
include(../client.cmake)
scape_add_client(90aeb4c)
