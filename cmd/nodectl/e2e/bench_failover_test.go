package e2e

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// failover kills the leaders by turns, and reports for how many seconds no signature and no create succeeds.
// OpenBao has fewer turns, because they take long.
func (s peers) failover(b *testing.B) {
	all := map[string][]float64{}
	kills := map[string]float64{}
	note := func(side string, seconds map[string]float64) {
		kills[side]++
		b.ReportMetric(kills[side], side+"-kills")
		for verb, pause := range seconds {
			all[side+"-"+verb] = append(all[side+"-"+verb], pause)
		}
	}
	for round := range scaled(10) {
		for side, p := range s.ours {
			note(side, p.killLeader(b))
		}
		if round%7 == 0 {
			note("openbao", s.bao.killLeader(b))
		}
	}
	reportPauses(b, all)
}

// BenchmarkHung stops a node with SIGSTOP, and reports for how many seconds no signature and no create succeeds for
// callers that were using that node.
func BenchmarkHung(b *testing.B) {
	ours := startBenchClusters(b, localDisk)
	for i, role := range []string{"leader", "follower"} {
		row(b, role, func(b *testing.B) {
			all := map[string][]float64{}
			for range scaled(5) {
				for side, p := range ours {
					nodes := p.failoverOrder(b)
					nodes[0], nodes[i] = nodes[i], nodes[0]
					for verb, pause := range p.hang(b, nodes) {
						all[side+"-"+verb] = append(all[side+"-"+verb], pause)
					}
				}
			}
			reportPauses(b, all)
		})
	}
}

// reportPauses reports the median and the maximum of each metric.
func reportPauses(b *testing.B, all map[string][]float64) {
	for metric, seconds := range all {
		b.ReportMetric(median(seconds), metric)
		b.ReportMetric(slices.Max(seconds), metric+"-max")
	}
}

// failoverOrder returns the nodes in the order in which callers try them, starting with the leader.
func (p *benchCluster) failoverOrder(b *testing.B) []*proctest.Node {
	leader := p.Leader()
	nodes := slices.DeleteFunc(slices.Clone(p.Nodes), func(n *proctest.Node) bool { return n == leader })
	// The member with the lowest ID stands for election first. Callers go to the other one, where a change takes longer.
	// Otherwise the random IDs would decide which cluster seems quicker.
	status, _, err := p.Client(leader).Status(b.Context())
	must(b, err)
	ids := map[string]string{}
	for _, m := range status.Members {
		ids[m.Name] = m.ID
	}
	slices.SortFunc(nodes, func(x, y *proctest.Node) int { return strings.Compare(ids[y.Name], ids[x.Name]) })
	return slices.Insert(nodes, 0, leader)
}

// failoverCallers returns plain callers and Go clients that try the nodes in the given order.
func (p *benchCluster) failoverCallers(b *testing.B, nodes []*proctest.Node) map[string]caller {
	callers := failingOver(p.verbsAt(b, nodes[0]), p.verbsAt(b, nodes[1]), p.verbsAt(b, nodes[2]))
	callers["client-sign"], callers["client-create"] = signs(b, p.NewClient(nodes...)), p.creates(p.NewClient(nodes...))
	return callers
}

// hang suspends the first of nodes until all callers have recovered, and returns their longest pauses.
func (p *benchCluster) hang(b *testing.B, nodes []*proctest.Node) map[string]float64 {
	hung := nodes[0]
	seconds := longestPauses(b, p.failoverCallers(b, nodes), hung.Pause)
	hung.Resume()
	p.AwaitReady()
	awaitQuiet(b, hung.Cmd.Process.Pid)
	return seconds
}

func (p *benchCluster) killLeader(b *testing.B) map[string]float64 {
	nodes := p.failoverOrder(b)
	leader := nodes[0]
	seconds := longestPauses(b, p.failoverCallers(b, nodes), leader.Kill)
	leader.Restart()
	awaitQuiet(b, leader.Cmd.Process.Pid)
	return seconds
}

func (o *openBao) killLeader(b *testing.B) map[string]float64 {
	o.awaitHealthy()
	leader := o.leader()
	others := slices.DeleteFunc(slices.Clone(o.nodes), func(n *baoNode) bool { return n == leader })
	seconds := longestPauses(b, failingOver(o.verbsAt(leader), o.verbsAt(others[0]), o.verbsAt(others[1])), leader.kill)
	o.start(leader)
	o.open(leader)
	awaitQuiet(b, leader.cmd.Process.Pid)
	return seconds
}

// awaitQuiet waits until a restarted process uses less than a fifth of a core, so that it does not slow the next turn.
func awaitQuiet(b *testing.B, pid int) {
	const window = 300 * time.Millisecond
	proctest.Eventually(b, "the process is quiet", func(context.Context) error {
		before := processorTime(b, pid)
		time.Sleep(window)
		if used := processorTime(b, pid) - before; used > window/5 {
			return fmt.Errorf("it used %v in %v", used, window)
		}
		return nil
	})
}

// failingOver returns plain callers that go to the next server after an error, or after a second without an answer.
func failingOver(servers ...verbs) map[string]caller {
	over := func(verb func(verbs) caller) caller {
		at := 0
		return func(ctx context.Context) error {
			ctx, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			err := verb(servers[at])(ctx)
			if err != nil {
				at = (at + 1) % len(servers)
			}
			return err
		}
	}
	return map[string]caller{
		"sign":   over(func(v verbs) caller { return v.sign }),
		"create": over(func(v verbs) caller { return v.create }),
	}
}

// longestPauses lets each caller ask every 5 ms, and returns its longest time between two successes. That is watched
// from the kill until every caller has succeeded with a request that began after it.
func longestPauses(b *testing.B, callers map[string]caller, kill func()) map[string]float64 {
	ctx, cancel := context.WithTimeout(b.Context(), proctest.SettleTime)
	defer cancel()
	var asking, warm sync.WaitGroup
	var dead atomic.Bool
	var mu sync.Mutex
	longest, recovered := map[string]float64{}, map[string]bool{}
	for name, call := range callers {
		warm.Add(1)
		warmed := sync.OnceFunc(warm.Done)
		asking.Go(func() {
			defer warmed()
			for last, successes, over := time.Now(), 0, false; !over && ctx.Err() == nil; {
				time.Sleep(5 * time.Millisecond)
				after := dead.Load()
				if call(ctx) != nil {
					continue
				}
				mu.Lock()
				longest[name], last = max(longest[name], time.Since(last).Seconds()), time.Now()
				if after {
					recovered[name] = true
				}
				over = len(recovered) == len(callers)
				mu.Unlock()
				if successes++; successes == 10 {
					warmed()
				}
			}
		})
	}
	warm.Wait()
	mu.Lock()
	clear(longest)
	mu.Unlock()
	kill()
	dead.Store(true)
	asking.Wait()
	must(b, ctx.Err())
	return longest
}
