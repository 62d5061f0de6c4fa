package main

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
)

// The reasons why a row can be slower than at OpenBao. The pages show one only if its row was.
const (
	causeAgent      = "The agent forwards each request to a node, which adds a hop. Here OpenBao has no proxy."
	causeAuditSync  = "A node syncs the audit record to disk before it responds. OpenBao does not sync its audit file."
	causeQuorumRead = "A quorum confirms that the result is current. OpenBao's standbys respond from their own state."
	causeUnknown    = "The cause is not known."
)

// operation is a row of the table and of the chart beside OpenBao.
type operation struct{ label, row, whySlower string }

var groups = []struct {
	title      string
	suffix     string // for a label that is shown without the title
	base       string // the side of the benchmark that keycustodian is compared with
	operations []operation
}{
	{"Transit port", "", "openbao", []operation{
		{"sign", "Transit/sign-p256", ""},
		{"sign with Ed25519", "Transit/sign-ed25519", ""},
		{"sign with RSA-2048", "Transit/sign-rsa", ""},
		{"verify", "Transit/verify", ""},
		{"encrypt", "Transit/encrypt", ""},
		{"decrypt", "Transit/decrypt", ""},
		{"encrypt 128 KiB", "Transit/encrypt-large", ""},
		{"HMAC", "Transit/hmac", ""},
		{"generate a data key", "Transit/datakey", ""},
		{"read a key", "Transit/read", causeQuorumRead},
		{"create a key", "Transit/create", ""},
	}},
	{"Batches at the Transit port", "", "openbao", []operation{
		{"encrypt 100 values", "Transit/batch-encrypt", ""},
		{"decrypt 100 values", "Transit/batch-decrypt", ""},
		{"rewrap 100 values", "Transit/batch-rewrap", ""},
		{"sign 100 values", "Transit/batch-sign-p256", ""},
		{"HMAC of 100 values", "Transit/batch-hmac", ""},
	}},
	{"Transit port with an audit file", " with an audit file", "openbao", []operation{
		{"sign", "Audited/sign-p256", causeAuditSync},
		{"encrypt", "Audited/encrypt", causeAuditSync},
		{"encrypt 100 values", "Audited/batch-encrypt", causeAuditSync},
		{"create a key", "Audited/create", ""},
	}},
	{"Agent, against OpenBao's proxy", " through the agent, against OpenBao's proxy", "openbao-proxy", []operation{
		{"sign", "Transit/agent-sign-p256", ""},
		{"encrypt 100 values", "Transit/agent-batch-encrypt", ""},
	}},
	{"Agent, against OpenBao without a proxy", " through the agent", "openbao", []operation{
		{"sign", "Transit/agent-sign-p256", causeAgent},
		{"encrypt 100 values", "Transit/agent-batch-encrypt", causeAgent},
	}},
	{"Own API at the leader", " with the nodes' own API", "openbao", []operation{
		{"sign", "Compare/sign", ""},
		{"create a key", "Compare/create", ""},
	}},
	{"Own API, with 20 ms for each sync", " on a slow disk", "openbao", []operation{
		{"create a key", "SlowDisk/create", ""},
	}},
}

// rates are the requests a second of both sides with some callers.
type rates struct {
	Callers              string
	This, OpenBao, Ratio figure
}

// Slower says whether the ratio is below 1 as the pages print it.
func (r rates) Slower() bool { return r.Ratio < 0.995 }

func (r report) rates(op operation, base string) (all []rates) {
	for _, callers := range []string{"1 caller", "32 callers"} {
		row := op.row + "=" + strings.Fields(callers)[0]
		all = append(all, rates{callers, r.Get(row, "this"), r.Get(row, base), r.Get(row, "this/"+base)})
	}
	return all
}

// line is an operation with its rates, or the title of a group without any.
type line struct {
	Label string
	Rates []rates
}

// Comparisons returns the lines of the table and of the chart.
func (r report) Comparisons() (lines []line) {
	for _, group := range groups {
		lines = append(lines, line{Label: group.title})
		for _, op := range group.operations {
			lines = append(lines, line{op.label, r.rates(op, group.base)})
		}
	}
	return lines
}

// Slower returns the rates that are below OpenBao's, by their cause.
func (r report) Slower() map[string][]line {
	byCause := map[string][]line{}
	for _, group := range groups {
		for _, op := range group.operations {
			slower := slices.DeleteFunc(r.rates(op, group.base), func(r rates) bool { return !r.Slower() })
			if len(slower) > 0 {
				cause := cmp.Or(op.whySlower, causeUnknown)
				byCause[cause] = append(byCause[cause], line{op.label + group.suffix, slower})
			}
		}
	}
	return byCause
}

// ComparisonCount returns the number of measured ratios in the table of [report.Comparisons].
func (r report) ComparisonCount() int {
	return r.countRates(func(r rates) bool { return !math.IsNaN(float64(r.Ratio)) })
}

// SlowerCount returns how many of those ratios are below 1.
func (r report) SlowerCount() int { return r.countRates(rates.Slower) }

func (r report) countRates(matches func(rates) bool) (count int) {
	for _, line := range r.Comparisons() {
		for _, rates := range line.Rates {
			if matches(rates) {
				count++
			}
		}
	}
	return count
}

// BesideLibrary returns three table cells for a row of BenchmarkTransit: the rate of the nodes, the rate of Go's
// library alone, and their ratio. A run without the library's figures is not an error.
func (r report) BesideLibrary(row string) string {
	return fmt.Sprintf("%v | %v | %v", r.Get(row, "this"), r.lookup(row, "library"), r.lookup(row, "this/library"))
}

// BySize returns three table cells for a step of BenchmarkDisaster: the seconds in the small cluster, the seconds in
// the large one, and their ratio.
func (r report) BySize(step, metric string) string {
	small, large := r.Get("Disaster/small-"+step, metric), r.Get("Disaster/large-"+step, metric)
	return fmt.Sprintf("%v | %v | %v", small, large, large/small)
}

// Width returns the length of a ratio's bar in the chart, in pixels.
func (r report) Width(ratio figure) int {
	const longest = 230
	most := figure(1)
	for name, f := range r.figures {
		if strings.Contains(name, " this/openbao") {
			most = max(most, f)
		}
	}
	if ratio > 0 { // and so not NaN
		return int(longest * ratio / most)
	}
	return 0
}

// X returns the position of a column of the chart, in pixels.
func (report) X(column int) int { return 220 + 280*column }

// Y returns the position of a line of the chart, in pixels.
func (report) Y(line int) int { return 80 + 21*line }
