"""Protects existing files, and then gives way to the environment's own `sitecustomize`."""

import os
import sys
from importlib import import_module
from importlib.machinery import PathFinder

import_module("_tierkeep_files").protect()
sys.path[:] = [folder for folder in sys.path if folder != os.path.dirname(__file__)]
if PathFinder.find_spec(__name__):
    del sys.modules[__name__]
    import_module(__name__)
