"""NumPy reference for the mlp task, written from its documentation and vectorized over seeds and
nodes.

The leading axes of arrays are seed and node. Models, losses and gradients are float64.
"""

import numpy as np

from key import Key

# Small enough to run every method on all seeds in seconds.
SETTINGS = {
    "hidden": 16,
    "layers": 2,
    "features": 10,
    "classes": 8,
    "clusters": 2,
    "batch": 8,
    "samples": 128,
    "eval_samples": 512,
    "noise": 0.8,
    "iid_fraction": 1.0,
}


def uint64(values):
    return np.asarray(values, dtype=np.uint64)


def normals(key, count):
    """Returns `count` normal samples per key: Box-Muller in blocks of 16 cosines and 16 sines."""
    bits = Key(0, state=key.state[..., None]).bits(np.arange(-(-count // 32) * 16))
    mantissa = (bits >> np.uint64(33)).astype(np.float32) + np.float32(0.5)
    radius = np.sqrt(-2 * np.log(mantissa.astype(np.float64) * 2.0**-31))
    angle = 2 * np.pi * (bits & np.uint64(0xFFFFFFFF)).astype(np.float64) / 2.0**32
    pairs = np.stack([radius * np.cos(angle), radius * np.sin(angle)], axis=-1)
    blocks = pairs.reshape(*bits.shape[:-1], -1, 16, 2)
    return np.swapaxes(blocks, -1, -2).reshape(*bits.shape[:-1], -1)[..., :count].astype(np.float32)


def shuffled(key, count, position):
    """Maps `position` through a random permutation of range(count), an 8-round Feistel network."""
    bits = max(1, (count - 1).bit_length())
    low_bits = uint64(bits // 2)
    low_mask, high_mask = uint64(2 ** (bits // 2) - 1), uint64(2 ** (bits - bits // 2) - 1)
    two, one, at, out_of_range = uint64(2), uint64(1), uint64(position), None
    while out_of_range is None or out_of_range.any():
        high, low = at >> low_bits, at & low_mask
        for r in range(0, 8, 2):
            high = high ^ (key.bits(two * low + uint64(r << 40)) & high_mask)
            low = low ^ (key.bits(two * high + one + uint64(r << 40)) & low_mask)
        permuted = high << low_bits | low
        at = permuted if out_of_range is None else np.where(out_of_range, permuted, at)
        out_of_range = at >= count
    return at.astype(int)


class Mlp:
    def __init__(self, seeds, nodes, **changes):
        self.settings = s = SETTINGS | changes
        self.seeds, self.nodes = np.asarray(seeds), nodes
        self.run = Key(uint64(seeds)[:, None])
        self.widths = [s["features"]] + [s["hidden"]] * s["layers"] + [s["classes"]]
        self.tensors = []  # name, rows, cols, offset
        for k, (rows, cols) in enumerate(zip(self.widths, self.widths[1:])):
            self.tensors += [
                (f"w{k}", rows, cols, self.dim),
                (f"b{k}", 1, cols, self.dim + rows * cols),
            ]
        key = self.run.at("data")
        self.centers = normals(
            key.at(0).at(uint64(np.arange(s["classes"] * s["clusters"]))), s["features"]
        )
        self.shards = self.sample(key.at(2 + np.arange(nodes)), s["samples"], s["iid_fraction"])
        self.eval_set = self.sample(key.at(np.array([1])), s["eval_samples"], 1.0)

    @property
    def dim(self):
        return sum(rows * cols for _, rows, cols, _ in self.tensors)

    def spec(self):
        return "mlp(" + ", ".join(f"{name}={value}" for name, value in self.settings.items()) + ")"

    def sample(self, key, count, iid_fraction):
        s, i = self.settings, np.arange(count)
        key = Key(0, state=key.state[..., None])
        uniform, node = key.at(2).uniform(i), np.arange(self.nodes)[: key.state.shape[1], None]
        at = np.where(key.at(3).uniform(i) < iid_fraction, uniform, (node + uniform) / self.nodes)
        labels = np.minimum(s["classes"] - 1, (at * s["classes"]).astype(int))
        cluster = labels * s["clusters"] + key.at(1).below(s["clusters"], i)
        centers = self.centers[np.arange(len(self.seeds))[:, None, None], cluster]
        noise = normals(key.at(0).at(i), s["features"])
        return (centers + np.float32(s["noise"]) * noise).astype(np.float64), labels

    def start(self):
        x = np.zeros((len(self.seeds), self.dim), dtype=np.float32)
        for name, rows, cols, offset in self.tensors:
            if name[0] == "w":
                i = np.arange(offset, offset + rows * cols)
                x[:, i] = np.sqrt(2 / rows) * self.run.at("start").at("start").normal(i)
        return np.repeat(x[:, None].astype(np.float64), self.nodes, axis=1)

    def layers(self, x):
        """Returns the weights and biases of each layer."""
        segments = [
            x[..., o : o + r * c].reshape(*x.shape[:-1], r, c) for _, r, c, o in self.tensors
        ]
        return list(zip(segments[::2], segments[1::2]))

    @staticmethod
    def losses(logits, labels):
        """Returns the cross-entropy losses and their gradients with respect to the logits."""
        logits = logits - logits.max(axis=-1, keepdims=True)
        grad = np.exp(logits)
        total = grad.sum(axis=-1, keepdims=True)
        selected = np.take_along_axis(logits, labels[..., None], axis=-1)
        grad /= total
        np.put_along_axis(grad, labels[..., None], np.exp(selected) / total - 1, axis=-1)
        return (np.log(total) - selected)[..., 0], grad

    def forward(self, x, inputs):
        activations = [inputs]
        layers = self.layers(x)
        for k, (weights, biases) in enumerate(layers):
            logits = activations[-1] @ weights + biases
            activations.append(logits if k + 1 == len(layers) else np.maximum(logits, 0))
        return activations

    def batch(self, step):
        count, size = self.settings["samples"], self.settings["batch"]
        positions = step * size + np.arange(size)
        order = self.run.at("batch").at(np.arange(self.nodes))
        at = shuffled(
            Key(0, state=order.state[..., None]).at(positions // count), count, positions % count
        )
        inputs, labels = self.shards
        return np.take_along_axis(inputs, at[..., None], axis=2), np.take_along_axis(
            labels, at, axis=2
        )

    def gradient(self, x, step):
        inputs, labels = self.batch(step)
        activations = self.forward(x, inputs)
        losses, grad = self.losses(activations[-1], labels)
        grad /= labels.shape[-1]
        gradient, layers = [], self.layers(x)
        for k in reversed(range(len(layers))):
            weights = np.swapaxes(activations[k], -1, -2) @ grad
            gradient = [weights.reshape(*x.shape[:-1], -1), grad.sum(axis=-2)] + gradient
            if k > 0:
                grad = (grad @ np.swapaxes(layers[k][0], -1, -2)) * (activations[k] > 0)
        return losses.mean(axis=-1), np.concatenate(gradient, axis=-1)

    def score(self, x):
        """Returns the loss and accuracy of one model per seed."""
        inputs, labels = self.eval_set
        logits = self.forward(x[:, None], inputs)[-1]
        losses, _ = self.losses(logits, labels)
        return losses.mean(axis=(1, 2)), (logits.argmax(axis=-1) == labels).mean(axis=(1, 2))
