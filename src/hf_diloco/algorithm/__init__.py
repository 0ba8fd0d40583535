"""The equations of Decoupled DiLoCo (arXiv 2604.21428), in the order in which an update passes through them.

For one fragment, Θ is the syncer's exact value, Θ̂ the published value, θ a learner's value, and the anchor the last Θ̂
that the learner applied. Q rounds to the wire format, and φ(x) = x / ‖x‖.

    1. codec           Δ = Q(anchor - θ)                        a learner sends its pseudogradient
    2. weighting       w for each Δ, and s for the round        how much it counts, even if it is late
    3. merge           D = (Σ w ‖Δ‖ / Σ w) · φ(Σ w φ(Δ))        RDA, with its own length for each row
    4. divergence      Θ ← Θ - d · (mean Δ of the diverged)     not in the paper
    5. rules           b ← μ b + D,  Θ ← Θ - lr (D + μ b)       the outer step, shortened by s and d
    6. arithmetic      Θ̂ ← Θ̂ + Q(Θ - Θ̂)                         the broadcast, with error feedback
    7. arrival         θ ← Θ̂, plus any unmerged progress        a learner applies the result

Step 5 shows the paper's rule, and `rules.default` has the default one. A rule chains the stages of `merged_update`,
such as `orthogonalize` and `whitening`, and `outer` runs it.
`clipping` precedes all of these, in each inner step. It is not in the paper.
`optimizer_summary` and `gradient_scale` replace the paper's copy of a peer's inner optimizer.
`recipe` builds steps 3 and 5 from the settings, and `custom` replaces them with a user's code. `hf_diloco.protocol`
decides when a round opens and closes. `hf_diloco.algorithm.kernels` has faster copies of single stages, which the
syncer uses only if they agree with this package on a sample.
"""
