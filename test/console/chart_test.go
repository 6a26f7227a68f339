package console

import (
	"testing"

	"github.com/chromedp/chromedp"

	"github.com/concordat-tx/concordat/internal/localcluster"
)

// replay feeds the page the responses of three nodes at the seconds 1 to 9, and describes its chart. The cluster
// commits 100 transactions a second, except for pause seconds from 4.5 on; then n2 leads instead of n1. The nodes have
// started at different times. The scenario is a function that changes the responses of a second.
const replay = `Promise.all([import('./cluster.js'), import('./chart.js')]).then(([{cluster, update}, {chart}]) => {
	const pause = %v, scenario = %s, failed = 4.5, elected = failed + pause;
	for (let t = 1; t < 10; t++) {
		const led = {n1: 100 * Math.min(t, failed), n2: 100 * Math.max(0, t - elected), n3: 0};
		const leader = t < failed ? 'n1' : t < elected ? '' : 'n2', commits = led.n1 + led.n2;
		const nodes = Object.fromEntries(['n1', 'n2', 'n3'].map((node, i) => [node, {
			status: {node, leader, ready: node === leader, term: t < elected ? '1' : '2', applied_index: commits, commit_index: commits, preparing: '0', deciding: '0', nodes: []},
			uptime_seconds: 1000 * i + t, commits, aborts: {}, latency: [{seconds: 0.01, count: led[node]}], preparing: 0, in_doubt: 0,
			...(node === leader && (t < failed ? {leading_seconds: 900 + t} : {leading_seconds: t - elected, pause_seconds: pause})),
		}]));
		scenario(nodes, t);
		if (Object.keys(nodes).length > 0) update(nodes, 1e12 + 1000 * t);
	}
	const drawn = chart({title: '', minimum: 1, series: ['commits', 'p50', 'inDoubt'].map((name) => ({color: 'info', value: (s) => s[name]}))});
	const pieces = [...drawn.querySelectorAll('.line')].map((line) => line.getAttribute('d').split('M').length - 1).reverse();
	const band = 0.3 * parseFloat(drawn.querySelector('.pause')?.getAttribute('width'));
	return [cluster.samples.slice(1).map((s) => Math.round(s.commits)).join(' '), 'pieces ' + pieces, drawn.querySelector('text')?.textContent, 'band ' + band.toFixed(2)].join('; ');
})`

func TestChartsAtFailover(t *testing.T) {
	t.Parallel()
	f := start(t, localcluster.Config{Nodes: 1})
	p := open(t, f.URL(f.Nodes[0])) // without a session, the page gets no responses of its own
	for _, c := range []struct {
		name           string
		pause          float64
		scenario, want string
	}{
		{"killed", 0.06, `(nodes, t) => { if (t > 4) delete nodes.n1 }`,
			"100 100 100 94 100 100 100 100; pieces 1,1,1; n2 elected after a pause of 60 ms; band 0.06"},
		{"asked during the election", 0.6, `(nodes, t) => { if (t > 4) delete nodes.n1 }`,
			"100 100 100 50 90 100 100 100; pieces 1,1,1; n2 elected after a pause of 600 ms; band 0.60"},
		{"partitioned, and still leading in its term", 1.2, `(nodes, t) => {
			if (t > 4) Object.assign(nodes.n1, {commits: 450, leading_seconds: 900 + t}, {status: {...nodes.n1.status, term: '1', leader: 'n1', ready: true, applied_index: 450}})
		}`, "100 100 100 50 30 100 100 100; pieces 1,1,1; n2 elected after a pause of 1.2 s; band 1.20"},
		{"idle", 0.06, `(nodes) => Object.values(nodes).forEach((node) => node.commits = node.latency[0].count = 0)`,
			"0 0 0 0 0 0 0 0; pieces 1,0,1; n2 elected after a pause of 60 ms; band 0.06"},
		{"an outage", 3, `(nodes, t) => { if (t > 4) delete nodes.n1 }`,
			"100 100 100 50 0 0 50 100; pieces 1,2,1; n2 elected after a pause of 3 s; band 3.00"},
		{"an outage that the leader could not measure", 3, `(nodes) => delete nodes.n2.pause_seconds`,
			"100 100 100 50 0 0 50 100; pieces 1,2,1; n2 elected after a pause of at least 2 s; band 2.00"},
		{"a follower catches up", 0.06, `(nodes, t) => { if (t < 7) nodes.n3.commits = nodes.n3.status.applied_index = 0 }`,
			"100 100 100 94 100 100 100 100; pieces 1,1,1; n2 elected after a pause of 60 ms; band 0.06"},
		{"the page's own node was down", 0.06, `(nodes, t) => { if (t > 2 && t < 8) for (const id in nodes) delete nodes[id] }`,
			"100 NaN NaN 100; pieces 2,2,2; n2 elected after a pause of 60 ms; band 0.06"},
	} {
		p.do(chromedp.Reload())
		p.shows("Sign in to Concordat")
		if got := eval[string](p, replay, c.pause, c.scenario); got != c.want {
			t.Errorf("%s:\n got %s\nwant %s", c.name, got, c.want)
		}
	}
}
