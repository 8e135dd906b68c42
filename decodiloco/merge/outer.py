"""The outer optimizer: SGD with Nesterov momentum on outer gradients (paper section 2).

    b' = μ b + Δ
    θ' = θ - η (Δ + μ b')

This is `torch.optim.SGD(nesterov=True)` without dampening; zeros are its initial momentum.
"""

from __future__ import annotations

import numpy as np

from decodiloco.exact import Floats, to_float32
from decodiloco.merge import kernel_loading


def outer_step(
    parameter: Floats, momentum: Floats, outer_gradient: Floats, lr: float, mu: float
) -> tuple[Floats, Floats]:
    """Take one outer step and return the new parameter θ' and momentum b' as new arrays.

    The arguments are float32 arrays θ, b and Δ of one shape, and the rates η (`lr`) and μ. The
    arithmetic is that of `outer_step_tile`. Raises ValueError for other dtypes or unequal shapes.
    """
    arrays = (parameter, momentum, outer_gradient)
    if any(array.dtype != np.float32 or array.shape != parameter.shape for array in arrays):
        raise ValueError("parameter, momentum and outer gradient must be float32 and of one shape")
    p, b, g = (np.ascontiguousarray(array).reshape(-1) for array in arrays)
    if not kernel_loading.are_ready():
        stepped, new_momentum = outer_step_tile(p, b, g, lr, mu)
        return stepped.reshape(parameter.shape), new_momentum.reshape(parameter.shape)
    from decodiloco.merge.compiled import step_tile  # loads the kernels

    stepped = np.empty_like(p)
    new_momentum = g.copy()  # the kernel writes the new momentum over the gradient
    step_tile(p, b, new_momentum, 1.0, (to_float32(lr), to_float32(mu)), stepped)
    return stepped.reshape(parameter.shape), new_momentum.reshape(parameter.shape)


def outer_step_tile(
    parameter: Floats, momentum: Floats | None, outer_gradient: Floats, lr: float, mu: float
) -> tuple[Floats, Floats]:
    """Take the outer step on 1-D arrays; `momentum` None is zeros.

    lr and mu are rounded to float32, and so are the results of one product and one sum in float64:

        b' = f32(μ b + Δ),  d = f32(Δ + μ b'),  θ' = f32(θ - η d)

    Products of two float32 values are exact in float64, so fused or not, the bits are the same.
    """
    rate = to_float32(lr)
    decay = to_float32(mu)
    gradient = outer_gradient.astype(np.float64)
    if momentum is None:
        new_momentum = outer_gradient.astype(np.float32)  # a copy
    else:
        wide = momentum.astype(np.float64)
        np.multiply(wide, decay, out=wide)
        np.add(wide, gradient, out=wide)
        new_momentum = wide.astype(np.float32)
    wide = new_momentum.astype(np.float64)
    np.multiply(wide, decay, out=wide)
    np.add(gradient, wide, out=wide)
    wide[...] = wide.astype(np.float32)
    np.multiply(wide, rate, out=wide)
    np.subtract(parameter.astype(np.float64), wide, out=wide)
    return wide.astype(np.float32), new_momentum


def rescale(gradient: Floats, factor: float) -> Floats:
    """Multiply by `factor` as float32, in place; 0 gives zeros without signs."""
    if factor == 0.0:
        gradient.fill(0.0)
        return gradient
    return np.multiply(gradient, np.float32(factor), out=gradient)
