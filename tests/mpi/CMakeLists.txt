# SPDX-License-Identifier: Apache-2.0
# One executable per test_*.cpp, named mpi_*, and a test <name>.np<N> for each number of processes,
# oversubscribed where the machine is small: cases that want another number do nothing there.
execute_process(COMMAND ${MPIEXEC_EXECUTABLE} --version OUTPUT_VARIABLE launcher ERROR_QUIET)
set(mpi_flags ${MPIEXEC_PREFLAGS})
# Cases that end communicators leave messages behind, which UCX warns of.
set(mpi_environment UCX_LOG_LEVEL=error)
if(launcher MATCHES "OpenRTE|Open MPI")
  list(APPEND mpi_flags --oversubscribe)
  # Containers run as root, on one host, and without the right to read another process's memory.
  list(APPEND mpi_environment OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
      OMPI_MCA_btl_vader_single_copy_mechanism=none OMPI_MCA_btl=self,vader
      OMPI_MCA_hwloc_base_binding_policy=none)
endif()

function(scape_add_mpi_test name processes)
  add_test(NAME ${name} COMMAND ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} ${processes}
                                ${mpi_flags} ${ARGN})
  set_tests_properties(${name} PROPERTIES
    LABELS mpi TIMEOUT 600 ENVIRONMENT "${mpi_environment}")
endfunction()

add_library(scape_mpi_main OBJECT ../support/mpi_main.cpp)
target_link_libraries(scape_mpi_main PUBLIC scape_development scape::mpi doctest::doctest)
target_compile_definitions(scape_mpi_main PUBLIC DOCTEST_CONFIG_SUPER_FAST_ASSERTS SCAPE_TEST_MPI)
target_include_directories(scape_mpi_main PUBLIC ${PROJECT_SOURCE_DIR}/tests)

file(GLOB sources RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} CONFIGURE_DEPENDS test_*.cpp)
foreach(source IN LISTS sources)
  string(REGEX REPLACE "^test_(.*)\\.cpp$" "mpi_\\1" name ${source})
  add_executable(${name} ${source})
  target_link_libraries(${name} PRIVATE scape_mpi_main)
  if(source MATCHES "^test_compat")
    target_compile_definitions(${name} PRIVATE SCAPE_NO_DEPRECATION_WARNINGS)
  endif()
  if(source MATCHES "^test_(compat|hierarchical|sparse_collectives)")  # they compile longer than they run
    target_compile_options(${name} PRIVATE $<$<CONFIG:Release>:-O0>)
  endif()
  add_dependencies(mpi_tests ${name})
  set(sizes 1 2 3 4 7 8)
  if(name STREQUAL mpi_hierarchical)
    set(sizes 4 8)
  endif()
  foreach(processes IN LISTS sizes)
    scape_add_mpi_test(${name}.np${processes} ${processes} $<TARGET_FILE:${name}>)
  endforeach()
endforeach()

# What a process may do once only: start MPI, end it, die.
add_executable(mpi_process process.cpp)
target_link_libraries(mpi_process PRIVATE scape_development scape::mpi)
add_dependencies(mpi_tests mpi_process)
foreach(mode lifetime funneled)
  scape_add_mpi_test(mpi_process.${mode} 1 $<TARGET_FILE:mpi_process> ${mode})
endforeach()
foreach(mode killed throws)
  add_test(NAME mpi_process.${mode}
           COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/lost_rank.sh $<TARGET_FILE:mpi_process> ${mode}
                   ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} 3 ${mpi_flags})
  set_tests_properties(mpi_process.${mode} PROPERTIES
    LABELS mpi TIMEOUT 120 ENVIRONMENT "${mpi_environment}")
endforeach()

# A training whose ranks are killed; SCAPE_KILLS: how often.
set(SCAPE_KILLS 3 CACHE STRING "Trainings over MPI in which a rank is killed")
add_executable(mpi_training training.cpp)
target_link_libraries(mpi_training PRIVATE scape_development scape::mpi)
target_include_directories(mpi_training PRIVATE ${PROJECT_SOURCE_DIR}/tests)
add_dependencies(mpi_tests mpi_training)
add_test(NAME mpi_training.killed
         COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/killed_training.sh $<TARGET_FILE:mpi_training>
                 ${SCAPE_KILLS} ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} ${mpi_flags})
set_tests_properties(mpi_training.killed PROPERTIES
  LABELS mpi TIMEOUT 900 COST 1 ENVIRONMENT "${mpi_environment}")

add_test(NAME mpi_hierarchical.killed
         COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/killed_hierarchy.sh $<TARGET_FILE:mpi_hierarchical>
                 ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} ${mpi_flags})
set_tests_properties(mpi_hierarchical.killed PROPERTIES
  LABELS mpi TIMEOUT 600 ENVIRONMENT "${mpi_environment}")

foreach(example train_gpt paci)
  if(TARGET ${example})
    add_dependencies(mpi_tests ${example})
    add_test(NAME mpi_${example}
             COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/${example}.sh $<TARGET_FILE:${example}>
                     ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} ${mpi_flags})
    set_tests_properties(mpi_${example} PROPERTIES
      LABELS mpi TIMEOUT 600 PROCESSORS 2 ENVIRONMENT "${mpi_environment}")
  endif()
endforeach()

# The header alone, twice in one program.
file(CONFIGURE OUTPUT first.cpp CONTENT "#include <scape/comm/mpi.hpp>\n")
file(CONFIGURE OUTPUT second.cpp CONTENT "#include <scape/comm/mpi.hpp>\nint main() {}\n")
add_executable(mpi_header ${CMAKE_CURRENT_BINARY_DIR}/first.cpp
                          ${CMAKE_CURRENT_BINARY_DIR}/second.cpp)
target_link_libraries(mpi_header PRIVATE scape_development scape::mpi)
target_compile_options(mpi_header PRIVATE -Werror)
add_dependencies(mpi_tests mpi_header)
