"""A seeded simulation of goodput and uptime on clusters of millions of failing chips.

The model is pure and takes its random streams as arguments. `experiments` seeds the streams, and
`reporting` has the modes of `replay goodput`.
"""
