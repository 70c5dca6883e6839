# SPDX-License-Identifier: Apache-2.0
# Each test_*.cpp here is a target mpi_*, and a test <name>.np<N> for each number of processes,
# oversubscribed where the machine is small: cases that want another number do nothing.
include(launcher.cmake)

add_library(scape_mpi_main OBJECT ../support/mpi_main.cpp)
target_link_libraries(scape_mpi_main PUBLIC scape_development scape::mpi doctest::doctest)
target_link_libraries(scape_mpi_main PRIVATE scape_test_flags)
target_compile_definitions(scape_mpi_main PUBLIC DOCTEST_CONFIG_SUPER_FAST_ASSERTS SCAPE_TEST_MPI)

scape_add_test_folder(tests_mpi mpi PREFIX mpi LIBRARIES scape_mpi_main scape_host_test)
foreach(name IN LISTS names)
  add_dependencies(mpi_tests ${${name}_program})
  set(sizes 1 2 3 4)
  set(long_sizes 7 8)
  if(name STREQUAL mpi_hierarchical)
    set(sizes 4)
    set(long_sizes 8)
  elseif(name STREQUAL mpi_sparse_optimizer)
    list(PREPEND long_sizes 6)  # the recorded weights of 2 nodes of 3
  endif()
  if(SCAPE_TEST_ALL)
    list(APPEND sizes ${long_sizes})
  endif()
  foreach(processes IN LISTS sizes)
    scape_add_mpi_test(${name}.np${processes} ${processes} ${${name}_command})
    if(name STREQUAL mpi_mpi)
      scape_add_to_subset(mpich ${name}.np${processes} ${${name}_program})
    endif()
  endforeach()
endforeach()

# What a process may do once only: start MPI, end it, die.
add_executable(mpi_process process.cpp)
target_link_libraries(mpi_process PRIVATE scape_host_test scape::mpi)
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
foreach(mode lifetime funneled killed throws)
  scape_add_to_subset(mpich mpi_process.${mode} mpi_process)
endforeach()

# These jobs go on after failures. Only Open MPI's launcher lets them survive a killed process.
if(CMAKE_SYSTEM_NAME STREQUAL Linux)
  add_executable(mpi_recovery recovery.cpp)
  target_link_libraries(mpi_recovery PRIVATE scape_host_test scape::mpi)
  add_dependencies(mpi_tests mpi_recovery)
  set(modes regroups unrecovered stuck late stopped)
  if(launcher MATCHES "OpenRTE")
    list(APPEND modes killed)
  endif()
  foreach(mode IN LISTS modes)
    add_test(NAME mpi_recovery.${mode}
             COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/recovery.sh $<TARGET_FILE:mpi_recovery> ${mode}
                     ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} ${mpi_flags})
    set_tests_properties(mpi_recovery.${mode} PROPERTIES
      LABELS mpi TIMEOUT 180 ENVIRONMENT "${mpi_environment}")
  endforeach()
endif()

# A training whose ranks are killed; SCAPE_KILLS: how often.
set(SCAPE_KILLS 3 CACHE STRING "Trainings over MPI in which a rank is killed")
add_executable(mpi_training training.cpp)
target_link_libraries(mpi_training PRIVATE scape_host_test scape::mpi)
if(SCAPE_TEST_ALL)
  add_dependencies(mpi_tests mpi_training)
  add_test(NAME mpi_training.killed
           COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/killed_training.sh $<TARGET_FILE:mpi_training>
                   ${SCAPE_KILLS} ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} ${mpi_flags})
  set_tests_properties(mpi_training.killed PROPERTIES
    LABELS mpi TIMEOUT 900 COST 1 ENVIRONMENT "${mpi_environment}")
else()
  set_target_properties(mpi_training PROPERTIES EXCLUDE_FROM_ALL ON)
endif()

add_test(NAME mpi_hierarchical.killed
         COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/killed_hierarchy.sh
                 $<TARGET_FILE:${mpi_hierarchical_program}>
                 ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} ${mpi_flags})
set_tests_properties(mpi_hierarchical.killed PROPERTIES
  LABELS mpi TIMEOUT 600 ENVIRONMENT "${mpi_environment}")

if(TARGET train_gpt)
  add_dependencies(mpi_tests train_gpt)
  add_test(NAME mpi_train_gpt
           COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/train_gpt.sh $<TARGET_FILE:train_gpt>
                   ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} ${mpi_flags})
  set_tests_properties(mpi_train_gpt PROPERTIES
    LABELS mpi TIMEOUT 600 PROCESSORS 2 ENVIRONMENT "${mpi_environment}")
endif()

if(NOT SCAPE_TEST_ALL)
  return()
endif()

if(TARGET c_train_mpi)
  add_dependencies(mpi_tests c_train_mpi c_interface_mpi)
  scape_add_mpi_test(mpi_c_interface 4 $<TARGET_FILE:c_interface_mpi> c_interface_checkpoints)
  add_test(NAME mpi_c_train_mpi
           COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/c_trainer.sh $<TARGET_FILE:c_train_mpi>
                   ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} 2 ${mpi_flags})
  set_tests_properties(mpi_c_train_mpi PROPERTIES
    LABELS mpi TIMEOUT 600 ENVIRONMENT "${mpi_environment}")
  if(SCAPE_TEST_PACKAGE)
    add_test(NAME manual.c
             COMMAND sh ${PROJECT_SOURCE_DIR}/tests/docs/c_interface.sh ${PROJECT_SOURCE_DIR}
                     ${MPIEXEC_EXECUTABLE} ${MPIEXEC_NUMPROC_FLAG} 2 ${mpi_flags})
    set_tests_properties(manual.c PROPERTIES
      LABELS consumer TIMEOUT 600 ENVIRONMENT "${mpi_environment};MPICXX=${MPI_CXX_COMPILER}")
  endif()
endif()

# The header alone, twice in one program.
file(CONFIGURE OUTPUT first.cpp CONTENT "#include <scape/comm/mpi.hpp>\n")
file(CONFIGURE OUTPUT second.cpp CONTENT "#include <scape/comm/mpi.hpp>\nint main() {}\n")
add_executable(mpi_header ${CMAKE_CURRENT_BINARY_DIR}/first.cpp
                          ${CMAKE_CURRENT_BINARY_DIR}/second.cpp)
target_link_libraries(mpi_header PRIVATE scape_development scape_test_flags scape::mpi)
target_compile_options(mpi_header PRIVATE -Werror)
add_dependencies(mpi_tests mpi_header)
