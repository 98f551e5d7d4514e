"""Turn measurements into tables and plots.

`report` summarizes the rounds, `publish` stores the results for the documentation, and `manual` formats them.
`capacity` extrapolates them to higher rates.
"""
