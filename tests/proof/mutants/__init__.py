"""Mutation testing: ``make mutants``, or ``make mutants ARGS="--only relay --sample 50"``.

A surviving mutant indicates a missing test, dead code or an equivalent change. List equivalent mutants, with a reason,
in `equivalent.txt`. The module `mutations` defines the mutations.

mutmut and cosmic-ray are unsuitable: they cannot mutate SQL or Lua, and their startup per mutant takes longer than the
tests. This runner collects tests and starts servers once per CPU. For each mutant it forks, patches the loaded code
(and the file, for subprocesses), and runs the tests that cover the statement: first those that killed mutants in the
same function, then the fastest. Periodic control runs without a mutation measure false kills.

It works on a copy in ``build/mutants`` and resumes from the results stored there. A full run takes hours. The order is
random but seeded, so a partial run is an unbiased sample.
"""
