# SPDX-License-Identifier: Apache-2.0
# CMAKE_PROJECT_INCLUDE of the CUDA emulator's build: precompiles the standard headers that most of
# its sources include. Some sources rely on <cstdint>, which GCC 16's other headers do not bring.
function(scape_precompile_standard_headers)
  get_directory_property(targets BUILDSYSTEM_TARGETS)
  foreach(target IN LISTS targets)
    get_target_property(sources ${target} SOURCES)
    list(LENGTH sources count)
    if(count LESS 5)  # precompiling would take longer than it saves
      set_property(TARGET ${target} APPEND PROPERTY
                   COMPILE_OPTIONS $<$<COMPILE_LANGUAGE:CXX>:--include=cstdint>)
      continue()
    endif()
    target_precompile_headers(${target} PRIVATE <algorithm> <atomic> <chrono> <cmath> <cstdint>
      <functional> <map> <memory> <mutex> <string> <thread> <unordered_map> <vector>)
  endforeach()
endfunction()
cmake_language(DEFER CALL scape_precompile_standard_headers)
