# The defaults of the chart.
image: {tag: golden}
