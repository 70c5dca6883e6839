# SPDX-License-Identifier: Apache-2.0
# CMAKE_PROJECT_INCLUDE of the CUDA emulator's build: precompiles the standard headers that most of
# its sources include.
function(scape_precompile_standard_headers)
  get_directory_property(targets BUILDSYSTEM_TARGETS)
  foreach(target IN LISTS targets)
    get_target_property(sources ${target} SOURCES)
    list(LENGTH sources count)
    if(count LESS 5)  # precompiling would take longer than it saves
      continue()
    endif()
    target_precompile_headers(${target} PRIVATE <algorithm> <atomic> <chrono> <cmath> <functional>
                              <map> <memory> <mutex> <string> <thread> <unordered_map> <vector>)
  endforeach()
endfunction()
cmake_language(DEFER CALL scape_precompile_standard_headers)
