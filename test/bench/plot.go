package main

import (
	"errors"
	"image/color"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/plotutil"
	"gonum.org/v1/plot/vg"
)

// palette is that of Okabe and Ito, which colour-blind people can distinguish.
var palette = []color.Color{
	color.RGBA{A: 255}, color.RGBA{R: 230, G: 159, A: 255}, color.RGBA{R: 86, G: 180, B: 233, A: 255}, color.RGBA{G: 158, B: 115, A: 255},
	color.RGBA{G: 114, B: 178, A: 255}, color.RGBA{R: 213, G: 94, A: 255}, color.RGBA{R: 204, G: 121, B: 167, A: 255},
}

// chart is a plot with a line for each system.
type chart struct {
	file, title, x, y string
	ticks             map[string]float64 // on the x axis
	// points are those of one system and condition.
	points func(r *results, system, condition string) plotter.XYs
}

// plot writes the charts into a folder.
func (r *results) plot(dir string) (charts []chart, err error) {
	charts = []chart{{"throughput.svg", "Throughput", "clients", "operations a second", map[string]float64{}, throughputPoint}}
	for _, f := range r.conditions(perSecond) {
		if n := clientsIn(f.Condition); n > 0 {
			charts[0].ticks[number(n)] = math.Log2(n)
		}
	}
	for file, condition := range map[string]string{"latency-1.svg": clients(1), "latency-64.svg": clients(64), "latency-open.svg": openCondition(0.8)} {
		ticks := map[string]float64{}
		for _, q := range quantiles[:len(quantiles)-1] {
			ticks[strconv.FormatFloat(q, 'g', -1, 64)] = nines(q)
		}
		charts = append(charts, chart{file, "Latency, " + condition, "quantile, %", "ms", ticks, func(r *results, system, c string) (line plotter.XYs) {
			for _, q := range quantiles[:len(quantiles)-1] {
				if values := r.values(system, c, quantileName(q)); c == condition && len(values) > 0 {
					line = append(line, plotter.XY{X: nines(q), Y: median(values)})
				}
			}
			return line
		}})
	}
	slices.SortFunc(charts[1:], func(a, b chart) int { return strings.Compare(a.file, b.file) })
	errs := []error{os.MkdirAll(dir, 0o755)}
	for _, c := range charts {
		errs = append(errs, c.save(r, dir))
	}
	return charts, errors.Join(errs...)
}

func throughputPoint(r *results, system, condition string) plotter.XYs {
	n := clientsIn(condition)
	if n == 0 {
		return nil
	}
	return plotter.XYs{{X: math.Log2(n), Y: median(r.values(system, condition, perSecond))}}
}

// nines is where a quantile is drawn: 90 at 1, 99 at 2.
func nines(q float64) float64 { return -math.Log10(1 - q/100) }

func (c chart) save(r *results, dir string) error {
	p := plot.New()
	p.Title.Text, p.X.Label.Text, p.Y.Label.Text = c.title, c.x, c.y
	p.Y.Scale, p.Y.Tick.Marker = plot.LogScale{}, plot.LogTicks{Prec: -1}
	p.Legend.Top, p.Legend.Left = true, true
	var ticks plot.ConstantTicks
	for label, value := range c.ticks {
		ticks = append(ticks, plot.Tick{Value: value, Label: label})
	}
	p.X.Tick.Marker = ticks
	lines, systems := map[string]plotter.XYs{}, []string{}
	for _, f := range r.conditions(perSecond) {
		if points := c.points(r, f.System, f.Condition); len(points) > 0 && f.System != withTLS && f.System != withoutTLS {
			if lines[f.System] == nil {
				systems = append(systems, f.System)
			}
			lines[f.System] = append(lines[f.System], points...)
		}
	}
	if len(systems) == 0 { // a logarithmic axis needs a range
		p.Y.Min, p.Y.Max = 1, 10
	}
	for i, system := range systems {
		line, marks, err := plotter.NewLinePoints(lines[system])
		if err != nil {
			return err
		}
		line.Color, marks.Color, marks.Shape = palette[i%len(palette)], palette[i%len(palette)], plotutil.Shape(i)
		line.Width = vg.Points(1.4)
		p.Add(line, marks)
		p.Legend.Add(system, line, marks)
	}
	return p.Save(22*vg.Centimeter, 12*vg.Centimeter, filepath.Join(dir, c.file))
}
