"""Draws the pictures of the results pages."""

from matplotlib import rc_context
from matplotlib.figure import Figure

from experiments import ROOT


def new_figure(**options):
    figure = Figure(figsize=(9, 3.4), layout="constrained")
    figure.subplots(squeeze=False, **options)
    for axes in figure.axes:
        axes.spines[["top", "right"]].set_visible(False)
    return figure


def set_log_ticks(axes, values):
    axes.set_xscale("log")
    axes.set_xticks(list(values), [f"{x:,.0f}" for x in values])
    axes.minorticks_off()


def draw_gap(parts):
    """Plots Gossip-PGA's accuracy relative to parallel SGD against two factors."""
    panels = {
        "Batch size per node (20,000 images, augmented)": {
            size: f"batch {size}" for size in (4, 16, 128)
        },
        "Training images (batch size 16, not augmented)": {
            count: f"{count} images, no augmentation" for count in (4000, 8000, 20000)
        },
    }
    figure = new_figure(ncols=2, sharey=True)
    for axes, (label, points) in zip(figure.axes, panels.items()):
        gaps = [
            parts[name]["PGA"]["accuracy"] - parts[name]["parallel"]["accuracy"]
            for name in points.values()
        ]
        means, deviations = zip(*((gap.mean, gap.deviation) for gap in gaps))
        axes.axhline(0, color="gray", linewidth=0.8)
        axes.errorbar(list(points), means, deviations, marker="o", capsize=3)
        axes.set_xlabel(label)
        set_log_ticks(axes, points)
    figure.axes[0].set_ylabel("Gossip-PGA − parallel SGD (points)")
    return figure


def draw_losses(parts):
    """Plots the training loss against steps and time, like Figures 2 and 3 of Chen et al."""
    (part,) = parts.values()
    figure = new_figure(ncols=2, sharey=True)
    for axes, (x, label) in zip(
        figure.axes, {"step": "Steps", "time_s": "Simulated seconds"}.items()
    ):
        for name, row in part["rows"].items():
            style = {"color": "black", "linestyle": ":", "zorder": 3} if name == "parallel" else {}
            axes.plot(row["curve"][x], row["curve"]["train/loss"], label=name, **style)
        axes.set_xlabel(label)
    zoom_in(figure.axes[0], part)
    figure.axes[1].legend(frameon=False)
    return figure


def zoom_in(axes, part):
    """Leaves out the first steps, whose high losses would hide the differences."""
    curves = [row["curve"]["train/loss"] for row in part["rows"].values()]
    low, high = min(map(min, curves)), max(curve[len(curve) // 8] for curve in curves)
    axes.set(ylim=(low - 0.05 * (high - low), high), ylabel="Training loss")


def draw_adpsgd(parts):
    (part,) = parts.values()
    figure = new_figure(ncols=2)
    periods, losses = figure.axes
    for name in "every 8", "ADPSGD":
        curve = part[name]["curve"]
        periods.plot(curve["step"], curve["comm/period"], label=name)
        losses.plot([size / 1e6 for size in curve["comm/bytes"]], curve["train/loss"])
    periods.set(xlabel="Steps", ylabel="Period", ylim=0)
    periods.legend(frameon=False)
    losses.set_xlabel("MB sent per node")
    zoom_in(losses, part)
    return figure


def draw_lupa(parts):
    """Plots the final loss above parallel SGD's against the number of averages."""
    part = parts["rounds"]
    names = {"one shot": "one average", "growing": "growing period", "adaptive": "adaptive period"}
    names |= {"rare": "period 91", "every 5": "period 5"}
    figure = new_figure()
    (axes,) = figure.axes
    axes.axhline(0, color="gray", linewidth=0.8)
    for name, label in names.items():
        gap = part[name]["loss"] - part["synchronous"]["loss"]
        axes.errorbar(
            part[name]["rounds"], gap.mean, gap.deviation, fmt="o", capsize=3, label=label
        )
    set_log_ticks(axes, (1, 10, 100, 1000))
    axes.set(xlabel="Global averages", ylabel="Final loss − parallel SGD's")
    axes.legend(frameon=False)
    return figure


def draw_a2sgd(parts):
    figure = new_figure()
    (axes,) = figure.axes
    epochs = [int(name.split()[0]) for name in parts]
    lines = {"dense": ("parallel SGD", "k:o"), "two_means": ("A2SGD", "-o")}
    lines["no communication"] = "no communication", "--x"
    for name, (label, style) in lines.items():
        axes.plot(
            epochs, [part[name]["accuracy"].mean for part in parts.values()], style, label=label
        )
    set_log_ticks(axes, epochs)
    axes.set(xlabel="Epochs of FNN-3 on MNIST, with 8 nodes", ylabel="Accuracy of a replica (%)")
    axes.legend(frameon=False)
    return figure


def draw_all(results):
    painters = {
        "pga-gap": draw_gap,
        "pga-accuracy": draw_losses,
        "adpsgd-long": draw_adpsgd,
        "lupa": draw_lupa,
        "a2sgd-length": draw_a2sgd,
    }
    with rc_context({"svg.hashsalt": "tacit", "svg.fonttype": "none"}):
        for name, draw in painters.items():
            path = ROOT / f"docs/images/{name}.svg"
            draw(results[name]).savefig(path, metadata={"Date": None, "Creator": None})
