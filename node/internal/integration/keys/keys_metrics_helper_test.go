package keys_test

import (
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// metricsOf returns a member's metrics by their names with labels.
func metricsOf(t *testing.T, f *clustertest.Fixture, m *nodetest.Member) map[string]float64 {
	t.Helper()
	all := map[string]float64{}
	for line := range strings.Lines(string(clustertest.NewBrowser(t, f.Cluster, f.Operators[0].Key).Get(m, "/metrics").Body)) {
		if strings.HasPrefix(line, "#") {
			continue
		}
		blank := strings.LastIndex(line, " ")
		value, err := strconv.ParseFloat(strings.TrimSpace(line[blank+1:]), 64)
		if blank < 0 || err != nil {
			t.Fatalf("the metrics have the line %q", line)
		}
		all[line[:blank]] = value
	}
	return all
}
