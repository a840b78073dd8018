"""Mutation testing of the consensus code. docs/internals/testing.md has the method and the score.

mutants           lists the small changes of a function, and applies one to the running process
__main__          runs the tests of `make test` against each mutant
equivalent.toml   the mutants that cannot change the behaviour, each with its reason

mutmut skips properties, in which many of the rules are. cosmic-ray starts a new interpreter for
each mutant, and never removes a statement or one operand of a condition.
"""
