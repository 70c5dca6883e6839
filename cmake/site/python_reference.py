# SPDX-License-Identifier: Apache-2.0
"""A Griffe extension for what static analysis does not see in the package."""

import griffe


class ComputedDocstrings(griffe.Extension):  # type: ignore[misc]
    """Evaluates `__doc__ = f"... {Base.__doc__}"`, by which the optimizers share their text."""

    def on_class(self, *, cls: griffe.Class, **_: object) -> None:
        if "__doc__" not in cls.members:
            return
        base = cls.resolved_bases[0]
        text = str(cls["__doc__"].value)[2:-1]  # without f and the quotes
        cls.docstring = griffe.Docstring(
            text.replace(f"{{{base.name}.__doc__}}", base.docstring.value),
            parent=cls,
            parser=base.docstring.parser,
            parser_options=base.docstring.parser_options,
        )
