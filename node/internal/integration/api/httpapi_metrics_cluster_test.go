package api_test

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testpage"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// promtool runs Prometheus's own tool in the folder of the examples.
func promtool(t *testing.T, input string, args ...string) {
	t.Helper()
	testtier.Programs(t, "promtool")
	c := exec.Command("promtool", args...)
	c.Dir, c.Stdin = "../../../../docs/examples", strings.NewReader(input)
	if said, err := c.CombinedOutput(); err != nil {
		t.Errorf("promtool %s: %v\n%s", strings.Join(args, " "), err, said)
	}
}

// Prometheus accepts the rules for the alarms, and the alarms go off when they should.
func TestAlarms(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"alerts.yaml", "alerts_test.yaml"} { // read them, so that a change makes the test run again
		if _, err := os.ReadFile("../../../../docs/examples/" + name); err != nil {
			t.Fatal(err)
		}
	}
	promtool(t, "", "check", "rules", "alerts.yaml")
	promtool(t, "", "test", "rules", "alerts_test.yaml")
}

// metricsAreDocumented generates the table of docs/reference/metrics.md from a scrape. It also checks that the examples
// use only documented metrics.
func metricsAreDocumented(t *testing.T, scrape string) {
	t.Helper()
	help := regexp.MustCompile(`(?m)^# HELP (keycustodian_\S+) (.*)\n# TYPE \S+ (\S+)$`)
	rows := [][]string{{"name", "type", "meaning"}}
	for _, m := range help.FindAllStringSubmatch(scrape, -1) {
		rows = append(rows, []string{testpage.Code(m[1]), m[3], m[2]})
	}
	testpage.Check(t, "metrics.md", "metrics", testpage.Table(rows))
	page, err := os.ReadFile("../../../../docs/reference/metrics.md")
	clustertest.Must(t, err)
	for _, file := range []string{"alerts.yaml", "alerts_test.yaml", "dashboard.json"} {
		content, err := os.ReadFile("../../../../docs/examples/" + file)
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range regexp.MustCompile(`keycustodian_[a-z_]+`).FindAllString(string(content), -1) {
			if !strings.Contains(string(page), "`"+strings.TrimSuffix(name, "_bucket")+"`") {
				t.Errorf("%s: there is no metric %s", file, name)
			}
		}
	}
}

// Gossip notices that a member is gone, and the metrics show it.
func TestMetricsShowGossip(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		leader, b := c.Leader(), clustertest.NewBrowser(t, c, c.Operators[0].Key)
		believes := func(alive, dead int) func() bool {
			return func() bool {
				scrape := string(b.Get(leader, "/metrics").Body)
				return strings.Contains(scrape, fmt.Sprintf("\nkeycustodian_gossip_members{state=%q} %d\n", "alive", alive)) &&
					strings.Contains(scrape, fmt.Sprintf("\nkeycustodian_gossip_members{state=%q} %d\n", "dead", dead))
			}
		}
		c.Eventually("gossip has found both others", believes(2, 0))
		c.Follower().Crash()
		c.Eventually("gossip misses one", believes(1, 1))
	})
}

// If only the connection between two members is cut, the metrics show it, although gossip
// takes another way.
func TestMetricsShowACutBetweenTwo(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		leader, b := c.Leader(), clustertest.NewBrowser(t, c, c.Operators[0].Key)
		one := c.Follower()
		for _, other := range c.Members {
			if other != one && other != leader {
				c.Network.Partition(one.Host, other.Host)
			}
		}
		for _, line := range []string{"keycustodian_members_reachable 2", `keycustodian_warnings{topic="reach"} 1`, "keycustodian_quorum 1",
			"keycustodian_members 3"} {
			c.Eventually("the metrics have "+line, func() bool { return strings.Contains(string(b.Get(one, "/metrics").Body), "\n"+line+"\n") })
		}
	})
}

// Every warning of a node has a metric, so that it can trigger an alarm. A blank device,
// which has no PIN yet, is not reported as having a blocked one.
func TestMetricsShowWarnings(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		b, m := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Follower()
		m.Crash()
		m.NewDevice()
		clustertest.RemoveFile(m.Config.Memory, "releases")
		m.Start()
		c.Eventually("what it warns of is counted, and its device has no tries to tell", func() bool {
			scrape := string(b.Get(m, "/metrics").Body)
			return regexp.MustCompile(`\nkeycustodian_warnings{topic="record"} [1-9]`).MatchString(scrape) &&
				strings.Contains(scrape, "\nkeycustodian_warnings{topic=\"lost\"} 0\n") &&
				strings.Contains(scrape, "\nkeycustodian_device_usable 0\n") && strings.Contains(scrape, "\nkeycustodian_device_pin_tries -1\n")
		})
	})
}

// A member that joined after the last dealing has no share to lose.
func TestMetricsOfAMemberWithoutAShare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		b, m := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Add()
		c.Eventually("it says that it has none, and others that they have", func() bool {
			return strings.Contains(string(b.Get(m, "/metrics").Body), "\nkeycustodian_share_healthy -1\n") &&
				strings.Contains(string(b.Get(c.Leader(), "/metrics").Body), "\nkeycustodian_share_healthy 1\n")
		})
	})
}
