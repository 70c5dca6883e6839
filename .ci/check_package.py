#!/usr/bin/env python3
# SPDX-License-Identifier: Apache-2.0
"""Checks the structure of the PyTorch package from its source: check_package.py <folder scape>.

1. Imports point down LAYERS and form no cycle, also in functions and under TYPE_CHECKING.
2. Integrations import public modules, `_frameworks`, `_torch`, `_shared` and their own modules,
   and use no private attribute of the optimizer.
3. Only `_comm` calls torch's collectives.
4. Only `_torch` patches torch or uses a private name of torch's. Source does not show an object's
   type, so any private name counts as torch's unless the package defines it or NOT_TORCH lists it.
5. Nothing unpickles or evaluates, or calls a collective that does, unless MAY_LOAD lists it.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Collection, Iterator, Mapping
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Literal, NamedTuple

# Lowest first, by the name after "scape.". "" is the package's own __init__.py.
LAYERS = (
    *("_version", "_cpu_check", "_core", "_torch", "_comm", "_model", "_engine", "_watch", "_step"),
    *("_state", "_regroup", "_optimizer", "optimizer", "muon", "options", "amp", "_check", "check"),
    *("_frameworks", "_checkpoints", "checkpoints", "_framework_checkpoints", "export"),
    *("_compare", "_launch", "run", "integrations", ""),
)
# Integrations that may import another.
BUILT_ON = (("trainer", "accelerate"), ("torchtitan", "torchft"))
# Objects of other classes, whose private attributes may have the names of the optimizer's.
NOT_THE_OPTIMIZER = ("self", "super()", "self.accelerator", "model")
# Private names of Python and of the frameworks, by the beginning of the modules that may use them.
NOT_TORCH = {
    "scape": "_asdict _fields _replace _getframe",
    "scape._check.watchdog": "_exit",
    "scape.checkpoints": "_exit",
    "scape.integrations._shared.lightning_checkpoints": "_broadcast_sigterm_tensor _log_model "
    "_checkpoint_connector _monitor_candidates _original_handlers _save_last_checkpoint "
    "_signal_connector",
    "scape.integrations._shared.loaded_weights": "_keys_to_ignore_on_save",
    "scape.integrations.accelerate": "_custom_objects _dataloaders _models _schedulers",
    "scape.integrations.lightning": "_num_ready_batches_reached _skip_backward "
    "_batches_that_stepped _logger_connector",
    "scape.integrations.megatron": "_filter_and_reorder_param_groups _get_param_groups "
    "_GLOBAL_RERUN_STATE_MACHINE _GLOBAL_RUN_CONFIG _GLOBAL_TRAIN_STATE",
    "scape.integrations.torchtitan": "_post_init _register_optimizer_hooks _should_save _update "
    "_initialize_optim _non_pp_forward_backward_microbatch",
    "scape.integrations.trainer": "_finalize_training _get_output_dir _load_best_model "
    "_load_optimizer_and_scheduler _maybe_log_save_evaluate _save_checkpoint "
    "_save_optimizer_and_scheduler _get_num_items_in_batch _issue_warnings_after_load "
    "_load_from_checkpoint _run_epoch _save",
}
# scape's own attributes on objects of torch's begin with _scape.
PRIVATE = re.compile(r"_(?!scape_)[a-zA-Z]\w*")
IN_TORCH = re.compile(rf"torch(\.\w+)*\.{PRIVATE.pattern}")
COLLECTIVE = re.compile(
    r"_?(all_(gather|reduce|to_all)|reduce|broadcast|gather|scatter|(monitored_)?barrier|i?send"
    r"|i?recv|batch_isend_irecv|new_(sub)?groups?|split_group)(_\w+)?"
)
RUNS_CODE = re.compile(
    r"(_?pickle|cloudpickle|dill|joblib|marshal|shelve)(\..+)?|eval|exec|numpy\.load"
    r"|torch\.((serialization|jit|export)\.)?load|torch\.distributed\.rpc(\..+)?"
    r"|.*\b((all_)?gather_object|\w+_object_list|_tensor_to_object|strategy\.broadcast)"
)
HARMLESS = re.compile(r"pickle(\.(dumps?|\w+Error))?")
WEIGHTS_ONLY = "torch.load(weights_only=True)"
# What a peer sends goes through _comm/plain.py.
MAY_LOAD = {
    "scape._comm.plain": [WEIGHTS_ONLY],
    # Files of checkpoints.
    "scape._checkpoints.folder": [WEIGHTS_ONLY],
    "scape._checkpoints.migrations": [WEIGHTS_ONLY, "pickle.Unpickler"],  # with a list of classes
    "scape._checkpoints.serialization": [WEIGHTS_ONLY, "pickle.Pickler"],
    "scape._state.rank_files": [WEIGHTS_ONLY],
    "scape._state.stored": ["pickle.Unpickler"],  # with a list of the classes that it accepts
    "scape.integrations._shared.untrained_models": [WEIGHTS_ONLY],
    "scape.integrations._shared.lightning_checkpoints": ["torch.load"],  # as the script tells fit()
    "scape.integrations.trainer": [WEIGHTS_ONLY],
    # The caller's functions go to its own child processes, through a folder that only it can open.
    "scape._compare.processes": ["cloudpickle", "cloudpickle.dumps"],
    "scape._compare.rank": ["pickle.loads"],
    "scape.integrations.torchft._copies": ["torch.load"],
}


def layer_of(module: str) -> str:
    return [*module.split("."), ""][1]


def imports(module: str, is_package: bool, tree: ast.AST) -> Iterator[tuple[int, str, str]]:
    """The line, the absolute dotted name, and the name that it gets."""
    package = module.split(".")[: None if is_package else -1]
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for name in node.names:
                yield node.lineno, name.name, name.asname or name.name
        elif isinstance(node, ast.ImportFrom):
            start = package[: len(package) + 1 - node.level] if node.level else []
            for name in node.names:
                whole = ".".join(filter(None, [*start, node.module, name.name]))
                yield node.lineno, whole, name.asname or name.name


def import_fault(module: str, target: str) -> str | None:
    ours, theirs = layer_of(module), layer_of(target)
    if theirs not in LAYERS or LAYERS.index(theirs) > LAYERS.index(ours):
        return "which is in a higher layer"
    if (
        ours == "integrations"
        and theirs.startswith("_")
        and theirs not in ("_frameworks", "_framework_checkpoints", "_torch")
    ):
        return "which is private; ask through _frameworks"
    if ours == theirs == "integrations":
        own, other = ([*name.split("."), ""][2] for name in (module, target))
        if other not in (own, "_shared") and (own, other) not in BUILT_ON:
            return "which is another integration; move what they share to _shared"
    return None


def private_attributes(tree: ast.AST) -> set[str]:
    """What the classes define, or set on `self`."""
    found = set()
    for kind in (n for n in ast.walk(tree) if isinstance(n, ast.ClassDef)):
        for member in kind.body:
            if isinstance(member, ast.FunctionDef):
                found.add(member.name)
            else:
                found |= {n.id for n in ast.walk(member) if isinstance(n, ast.Name)}
        attributes = (n for n in ast.walk(kind) if isinstance(n, ast.Attribute))
        found |= {n.attr for n in attributes if ast.unparse(n.value) == "self"}
    return {name for name in found if re.match("_[a-z]", name)}


def private_uses(tree: ast.AST, private: Collection[str]) -> Iterator[tuple[int, str]]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and node.attr in private:
            if ast.unparse(node.value) not in NOT_THE_OPTIMIZER:
                yield node.lineno, node.attr
        elif isinstance(node, ast.Constant) and node.value in private:  # as for getattr()
            yield node.lineno, str(node.value)


def full_name(node: ast.AST, names: Mapping[str, str]) -> str:
    """`names` are the imported ones, with what they stand for."""
    first, dot, rest = ast.unparse(node).partition(".")
    return names.get(first, first) + dot + rest


def collectives(tree: ast.AST, names: Mapping[str, str]) -> Iterator[tuple[int, str]]:
    for node in ast.walk(tree):
        if isinstance(node, (ast.Attribute, ast.Name)):
            name = full_name(node, names)
            if name.startswith("torch.distributed.") and COLLECTIVE.fullmatch(name.split(".")[-1]):
                yield node.lineno, name


def loaders(tree: ast.AST, names: Mapping[str, str]) -> Iterator[tuple[int, str]]:
    """Finds what can turn bytes into code."""
    calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call))
    safe = {call.func for call in calls if "weights_only=True" in map(ast.unparse, call.keywords)}
    for node in ast.walk(tree):
        if isinstance(node, (ast.Attribute, ast.Name)):
            name = full_name(node, names)
            if RUNS_CODE.fullmatch(name) and not HARMLESS.fullmatch(name):
                yield node.lineno, f"{name}(weights_only=True)" if node in safe else name


class Mention(NamedTuple):
    """A private name as an attribute, as a member of a class, or as a string for getattr()."""

    line: int
    name: str
    owner: str  # the expression before the dot; "self" for a member, and "" for a string
    kind: Literal["use", "assignment", "member"]  # an assignment is one to self


def mentions(tree: ast.AST) -> Iterator[Mention]:
    fragments: set[ast.AST] = set()  # strings that are no whole names
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            fragments.update(node.values)
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "endswith":
            fragments.update(ast.walk(node.args[0]))
        elif isinstance(node, ast.Attribute) and PRIVATE.fullmatch(node.attr):
            owner = ast.unparse(node.value)
            assigns = owner == "self" and isinstance(node.ctx, ast.Store)
            yield Mention(node.lineno, node.attr, owner, "assignment" if assigns else "use")
        elif (
            isinstance(node, ast.Constant) and node not in fragments and " " not in str(node.value)
        ):
            for name in filter(PRIVATE.fullmatch, str(node.value).split(".")):
                yield Mention(node.lineno, name, "", "use")
        for member in node.body if isinstance(node, ast.ClassDef) else ():
            names = (n for n in ast.walk(member) if isinstance(n, ast.Name))
            assigned = (n.id for n in names if isinstance(n.ctx, ast.Store))
            for name in [member.name] if isinstance(member, ast.FunctionDef) else assigned:
                if PRIVATE.fullmatch(name):
                    yield Mention(member.lineno, name, "self", "member")


def foreign_names(
    trees: Mapping[str, ast.AST], of_optimizer: Collection[str]
) -> Iterator[tuple[str, Mention]]:
    """A name is the package's if it is assigned to self, or is a member that the package uses: an
    override is used by torch alone. If `_torch` has that name too, the owner must be scape's."""
    found = [(module, each) for module, tree in trees.items() for each in mentions(tree)]
    inside = [m for module, m in found if layer_of(module) == "_torch"]
    of_torch = {m.name for m in inside if m.owner != "self"}
    found = [(module, m) for module, m in found if layer_of(module) != "_torch"]
    used = {m.name for _, m in found if m.kind == "use" and m.owner != "super()"}
    defined = {(module, m.name) for module, m in found if m.kind != "use" and m.name in used}
    own = {name for _, name in defined} | {m.name for _, m in found if m.kind == "assignment"}
    for module, m in found:
        if m.name not in of_torch:
            is_own = m.name in own
        elif m.name in of_optimizer and m.name in used:
            is_own = m.owner == "self" or m.owner.endswith("optimizer")
        else:
            is_own = m.owner == "self" and (module, m.name) in defined
        listed = (names for start, names in NOT_TORCH.items() if module.startswith(start))
        if not (is_own or m.name in " ".join(listed).split()):
            yield module, m


def uses_of_torch(tree: ast.AST, names: Mapping[str, str]) -> Iterator[tuple[int, str]]:
    """Finds the private names and the patches that begin with something imported from torch."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("setattr", "delattr"):
            name, patches = full_name(node.args[0], names), True
        elif isinstance(node, ast.Attribute):
            name, patches = full_name(node, names), not isinstance(node.ctx, ast.Load)
        else:
            continue
        if patches and name.split(".")[0] == "torch":
            yield node.lineno, f"patches {name}"
        elif IN_TORCH.match(name):
            yield node.lineno, f"uses {name}"


def faults(sources: Mapping[str, str]) -> Iterator[str]:
    """`sources` are by path, such as "scape/_comm/heap.py"."""
    modules = {
        path: path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        for path in sources
    }
    trees = {modules[path]: ast.parse(text) for path, text in sources.items()}
    known = {*trees, "scape._core", "scape._cpu_check"}
    private = private_attributes(trees["scape.optimizer"])
    graph: dict[str, set[str]] = {module: set() for module in trees}
    for path, module in modules.items():
        tree, layer = trees[module], layer_of(module)
        if layer not in LAYERS:
            yield f"{path}: is in no layer"
            continue
        imported = [*imports(module, path.endswith("/__init__.py"), tree)]
        for line, target, _ in imported:
            while target and target not in known:
                target = target.rpartition(".")[0]
            if target:
                graph[module].add(target)
                if fault := import_fault(module, target):
                    yield f"{path}:{line}: imports {target}, {fault}"
        for line, name in private_uses(tree, private) if layer == "integrations" else ():
            yield f"{path}:{line}: uses the optimizer's private {name}; ask through _frameworks"
        names = {local: whole for _, whole, local in imported}
        for line, name in collectives(tree, names) if layer != "_comm" else ():
            yield f"{path}:{line}: uses {name}, which only _comm may"
        for line, name in loaders(tree, names):
            if name not in MAY_LOAD.get(module, ()):
                yield f"{path}:{line}: uses {name}, which can run a peer's code; see _comm/plain.py"
        of_torch = [(line, f"imports {name}") for line, name, _ in imported if IN_TORCH.match(name)]
        for line, use in (*of_torch, *uses_of_torch(tree, names)) if layer != "_torch" else ():
            yield f"{path}:{line}: {use}, which only _torch may"
    paths = {module: path for path, module in modules.items()}
    for module, mention in foreign_names(trees, private):
        yield (
            f"{paths[module]}:{mention.line}: {mention.name} is unused or not scape's. If it is "
            "torch's, only _torch may name it; list a framework's in NOT_TORCH"
        )
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        yield f"a cycle of imports: {' <- '.join(error.args[1])}"


# Lines that break a rule, each with its file and words of the message.
PLANTED = (
    ("_comm/a.py", "from .._step import b", "higher layer"),
    ("_step/a.py", "if TYPE_CHECKING:\n    from ..optimizer import A", "higher layer"),
    ("_step/a.py", "def f():\n    import scape", "higher layer"),
    ("_step/a.py", "from .b import c", "cycle"),
    ("stray.py", "", "no layer"),
    ("integrations/a.py", "from .._step.b import c", "is private"),
    ("integrations/_shared/a.py", "from ..b import c", "another integration"),
    ("integrations/a.py", "self.optimizer._replica.settle()", "private _replica"),
    ("integrations/a.py", "getattr(optimizer, '_build')", "private _build"),
    ("_step/a.py", "import torch.distributed as d\nd.all_reduce(x)", "only _comm"),
    ("_step/a.py", "import torch\nstart(torch.distributed.all_gather_object)", "only _comm"),
    ("_step/a.py", "from torch.distributed import barrier\nbarrier()", "only _comm"),
    ("_step/a.py", "import torch._dynamo", "only _torch"),
    ("_step/a.py", "from torch.optim.optimizer import _get_value as value", "only _torch"),
    ("_step/a.py", "import_module('torch._dynamo.config')", "only _torch"),
    ("_step/a.py", "import torch.distributed as d\nd._build()", "only _torch"),
    ("_step/a.py", "tensor._base", "only _torch"),
    ("_step/a.py", "getattr(group, '_get_backend')", "only _torch"),
    ("_step/a.py", "class A:\n  def f(self, o):\n    self._timeout = o._timeout", "only _torch"),
    ("_step/a.py", "class A(Scaler):\n  def f(self):\n    return self._scale", "only _torch"),
    ("_step/a.py", "class A(Scaler):\n  def _check(self):\n    super()._check()", "only _torch"),
    ("_step/a.py", "class A(Optimizer):\n  _step_supports_amp_scaling = True", "only _torch"),
    ("integrations/a.py", "adamw._opt_called = True", "only _torch"),
    ("integrations/a.py", "checkpointer._should_save()", "NOT_TORCH"),
    ("_step/a.py", "from torch.nn import Module\nModule.zero_grad = f", "patches torch.nn"),
    ("_step/a.py", "import torch\nsetattr(torch.Tensor, name, f)", "patches torch.Tensor"),
    ("_comm/a.py", "from pickle import loads as read\nmap(read, rows)", "peer's code"),
    ("_comm/a.py", "import torch.distributed as d\nd.all_gather_object(a, b)", "peer's code"),
    ("_comm/plain.py", "import torch\ntorch.load(data, weights_only=False)", "peer's code"),
    ("_step/a.py", "import torch\ntorch.load(data, weights_only=True)", "peer's code"),
    ("integrations/a.py", "accelerate.utils.broadcast_object_list(a)", "peer's code"),
    ("integrations/a.py", "trainer.strategy.broadcast(a)", "peer's code"),
    ("integrations/a.py", "eval(store.get(key))", "peer's code"),
)


def check_self() -> None:
    clean = {}
    clean["scape/optimizer.py"] = "class A:\n    def _build(self):\n        self._replica = 1"
    clean["scape/__init__.py"] = clean["scape/_step/a.py"] = clean["scape/integrations/b.py"] = ""
    clean["scape/_step/b.py"] = "from . import a"
    clean["scape/amp.py"] = "optimizer._build(optimizer._replica)"
    clean["scape/_torch/a.py"] = "import torch._dynamo\noptions._timeout"
    assert not [*faults(clean)]
    for path, text, words in PLANTED:
        found = [*faults({**clean, f"scape/{path}": text})]
        assert any(words in fault for fault in found), f"missed in {path}: {text}"


def main() -> int:
    check_self()
    folder = Path(sys.argv[1]).resolve()
    files = sorted(folder.rglob("*.py"))
    sources = {file.relative_to(folder.parent).as_posix(): file.read_text() for file in files}
    found = [*faults(sources)]
    print("\n".join(dict.fromkeys(found)) or f"{len(files)} modules keep to their layers")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
