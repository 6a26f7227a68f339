"""Applies guards to optional packages once the application has imported them, even if it does so in a request."""

import importlib
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

Guards = Mapping[str, Callable[[Any], None]]  # the name of a module, and the function that patches it


class PendingGuards:
    """The guards that have not been applied yet. As an entry of ``sys.meta_path``, it sees later imports."""

    def __init__(self, guards: Guards) -> None:
        self._guards = dict(guards)
        self._lock = threading.RLock()  # a guard may import modules
        self._is_watching = False

    def install(self) -> None:
        """Guard the modules that have been imported so far, and watch for the others."""
        if not self._is_watching:
            with self._lock:
                if not self._is_watching:
                    sys.meta_path.insert(0, self)
                    self._is_watching = True

        for name in [name for name in list(self._guards) if sys.modules.get(name)]:
            self._apply(name, importlib.import_module(name))  # waits if another thread is still importing it

    def _apply(self, name: str, module: ModuleType) -> None:
        with self._lock:
            if name in self._guards:
                self._guards[name](module)
                del self._guards[name]

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self._guards:
            return None

        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                if hasattr(spec.loader, "exec_module"):
                    loader: Any = _NotifyingLoader(spec, lambda module: self._apply(name, module))
                    spec.loader = loader
                return spec
        return None


class _NotifyingLoader:
    """Stands in for a module's loader until the module is executed, and calls a function after that."""

    def __init__(self, spec: ModuleSpec, executed: Callable[[ModuleType], None]) -> None:
        self._spec, self._executed = spec, executed
        self._loader: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._spec.loader = module.__loader__ = self._loader
        self._loader.exec_module(module)
        self._executed(module)
