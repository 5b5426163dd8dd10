"""Answers cli/init/recipe.c, in lines of a key, a tab and a value."""
from __future__ import annotations

import contextlib
import dataclasses
import os
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Callable

from . import commands, folders
from .values import Setting, Training, Unreadable, path_of, truth

Answer = Iterator[tuple[str, str]]
NEW_FOLDER = "out"
_DROPS_ARGS = ('the shell script ignores its arguments, so worker.resume_args have no effect. Add '
               '"$@" to the command that trains')
_CAPTURES = ("torchtitan captures CUDA graphs by default, which cannot hold a call between sites. "
             "For GPUs, its recipe must set `config.training.disable_cuda_graphs = True`")


@dataclasses.dataclass
class Start:
    """A command line, to which words can be added on trial."""

    program: str
    args: list[str]
    setting: Setting

    def training(self, more: Sequence[str] = (), saved: str = "") -> Training:
        return commands.training(self.program, [*self.args, *more],
                                 dataclasses.replace(self.setting, saved=saved))

    def search(self, values: Sequence[str], is_good: Callable[[Training], bool],
               saved: str = "") -> list[str]:
        """Returns an option of the program that has the wanted effect with these values, or []."""
        for option in self.training().options:
            words = [option + (*values, "true")[0]] if option.endswith("=") else [option, *values]
            with contextlib.suppress(Unreadable):
                if is_good(self.training(words, saved)):
                    return words
        return []

    def resume_args(self) -> list[str] | None:
        """Returns the words with which the trainer gets its newest save, if there are any."""
        first = self.training()

        def resumes(later: Training) -> bool:
            return later.saves == first.saves and path_of(later.loads) == path_of(first.saves)

        if not first.folder or first.obstacle:
            return None
        if resumes(self.training(saved=first.saves)):
            return []
        return (self.search([], resumes, first.saves)
                or self.search([first.saves], resumes, first.saves) or None)


def _complete(start: Start) -> Training:
    """Adds the arguments without which the program has no folder, or does not fit the ranks."""
    try:
        first = start.training()
    except Unreadable:
        if start.args:
            raise
        subcommand = commands.SUBCOMMANDS.get(os.path.basename(start.program), "fit")
        first = start.training([subcommand])
        start.args.append(subcommand)
    if first.lacks_folder:
        start.args += start.search([NEW_FOLDER], lambda tried: tried.folder == NEW_FOLDER)
    if first.misfit:
        start.args += start.search(first.fitting, lambda tried: tried.fits)
    return start.training()


def _guess(start: Start) -> Answer:
    if found := folders.of_command(start.args):
        yield "folder", found.folder
        yield "folder_source", found.source


def _passing(start: Start, saves: str) -> list[str]:
    """Returns an option whose value reaches the trainer as its save, with that value."""
    words = start.search([saves], lambda tried: path_of(tried.loads) == path_of(saves))
    return words if len(words) == 2 else []


def propose(start: Start) -> Answer:
    given = len(start.args)
    if commands.uses_torchtitan(start.program, start.args):
        yield "lack", _CAPTURES
    try:
        found = _complete(start)
        resume_args = start.resume_args()
    except Unreadable as why:
        guess = list(_guess(start))
        yield from guess
        yield "lack", f"init cannot tell how the program {'saves and ' * (not guess)}resumes: {why}"
        return
    yield from (("arg", word) for word in start.args[given:])
    if not given and os.path.basename(start.program) in commands.SUBCOMMANDS:
        yield "lack", "add the model and the data to worker.args, or give them to init after --"
    if found.misfit:
        yield "lack", found.misfit
    guess = [] if found.folder else list(_guess(start))
    yield from [("folder", found.folder)] if found.folder else guess
    if resume_args is not None:
        yield "resumes", ""
        yield from (("resume_arg", word) for word in resume_args)
    elif found.obstacle or found.drops_args:
        yield "lack", found.obstacle or _DROPS_ARGS
    elif guess and (words := _passing(start, saves := guess[0][1] + (found.saves or "/SAVE"))):
        yield "lack", (f"init cannot tell from the script whether its saves are {saves}. If they "
                       f"are, write resume_args: [{words[0]}, \"{saves}\"]")
    elif found.folder or guess:
        yield "lack", f"init found no argument that makes the program resume: {found.remedy}"
    else:
        yield "lack", ("init cannot tell where the program saves. The folder must be the same at "
                       f"each start, and {found.remedy or 'the program must load its newest save'}")


def check(start: Start, folder: str, resume_args: Sequence[str] | None) -> Iterator[str]:
    """Yields only what the program's text decides."""
    first = start.training()
    if first.misfit:
        yield first.misfit
    if folder and first.folder:
        ours, theirs = Path(folder).resolve(), Path(first.folder).resolve()
        if not theirs.is_relative_to(ours) and not ours.is_relative_to(theirs):
            yield (f"checkpoint.folder is {folder}, but the program saves in {first.folder}, so "
                   "no save gets a copy")
    if resume_args is None:
        return
    later = start.training(resume_args, first.saves if first.folder else "")
    if later.obstacle:
        yield f"worker.resume_args: {later.obstacle}"
    elif later.drops_args and resume_args:
        yield _DROPS_ARGS
    elif truth(later.loads) is False:
        better = start.resume_args()
        yield ("with these worker.resume_args, a restart trains from the beginning: "
               + (f"write [{', '.join(better)}]" if better else later.remedy))


def _answer(question: str, words: Sequence[str]) -> Answer:
    if question == "find":
        if (path := commands.find_module(words[0])) and not commands.is_standard(path):
            yield "file", path
        return
    work, ranks, device, every_s, folder, resume_count, program, *args = words
    os.chdir(work)
    count = len(args) - int(resume_count or 0)
    start = Start(program, args[:count], Setting(int(ranks), device == "cpu", int(every_s)))
    if question == "propose":
        yield from propose(start)
        return
    try:
        for text in check(start, folder, args[count:] if resume_count else None):
            yield "lack", text
    except commands.Missing as why:
        yield "lack", f"worker.args: {why}"
    except Unreadable:
        return


def main(question: str, *words: str) -> None:
    warnings.simplefilter("ignore")     # of the parser, about the user's text
    for key, value in _answer(question, words):
        print(key, value.replace("\n", " "), sep="\t")
