# SPDX-License-Identifier: Apache-2.0
# Sweeps over the examples' methods. examples/CMakeLists.txt adds this folder.
add_subdirectory(basis_rotation)
add_subdirectory(paci)

foreach(study basis_rotation paci)  # the manual runs them from these folders
  set_target_properties(${study} PROPERTIES
    RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR}/examples/${study})
endforeach()
