"""Mutation testing of the code that keeps entries safe. docs/internals/testing.md has the method.

mutants      lists the small changes of a function, and applies one to the running process
probes       finds the mutants that a test reaches, so that no other test has to run against them
runner       runs the tests of `make test` against each mutant, and stores the results
plan         reads a package's TOML file: the scope, the tests, and the accepted survivors
__main__     the command

No library does this job. mutmut skips properties, in which many of the rules are. cosmic-ray starts
pytest again for each mutant, and cannot select the tests that reach it.
"""
