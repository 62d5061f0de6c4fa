package node_test

import (
	"context"
	"crypto"
	"math"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// loads returns what the list of devices says about each member's load, in the order of the members.
func loads(t *testing.T, l *keyLab) (all []*api.DeviceLoad) {
	t.Helper()
	for _, d := range listed(t, l) {
		all = append(all, d.Load)
	}
	return all
}

// listed returns the list of devices in the order of the members.
func listed(t *testing.T, l *keyLab) (all []api.Device) {
	t.Helper()
	list := read[api.Devices](t, browse(t, l.Cluster, l.Operators[0].Key).get(l.Members[0], "/v1/devices"))
	for _, m := range l.Members {
		for _, d := range list.Devices {
			if d.Name == m.Name {
				all = append(all, d)
			}
		}
	}
	return all
}

// metricsOf returns a member's metrics by their names with labels.
func metricsOf(t *testing.T, l *keyLab, m *nodetest.Member) map[string]float64 {
	t.Helper()
	all := map[string]float64{}
	for line := range strings.Lines(string(browse(t, l.Cluster, l.Operators[0].Key).get(m, "/metrics").body)) {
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

// wantGauges compares the gauges of a member's device with a load. The capacity may differ by 5 %.
func wantGauges(t *testing.T, l *keyLab, m *nodetest.Member, want api.DeviceLoad) {
	t.Helper()
	all := metricsOf(t, l, m)
	for name, value := range map[string]int{"waiting": want.Waiting, "under_way": want.UnderWay, "at_once": want.AtOnce} {
		if got, ok := all["keycustodian_device_"+name]; !ok || got != float64(value) {
			t.Errorf("%s: the gauge %s is %v, want %d", m.Name, name, got, value)
		}
	}
	if got := all["keycustodian_device_capacity"]; math.Abs(got/want.Capacity-1) > 0.05 {
		t.Errorf("%s: the gauge capacity is %v, want %v", m.Name, got, want.Capacity)
	}
}

// The list of devices and the metrics say of each token how much it has to do, and how much it can do.
func TestTheLoadOfTokensIsShown(t *testing.T) {
	t.Parallel()
	in(t, func(t *testing.T) {
		const fast, slow = 20 * time.Millisecond, 100 * time.Millisecond
		l := startSlow(t, newSlowDevice(fast, 1), newSlowDevice(slow, 1), newSlowDevice(slow, 4))
		time.Sleep(time.Minute) // the keys of the beginning were proven before
		for i, load := range loads(t, l.keyLab) {
			if load == nil || *load != (api.DeviceLoad{AtOnce: 1}) {
				t.Errorf("device %d has nothing to do: %+v", i, load)
			}
			wantGauges(t, l.keyLab, l.Members[i], api.DeviceLoad{AtOnce: 1, Capacity: -1})
		}
		ctx, cancel := context.WithCancel(t.Context())
		var callers sync.WaitGroup
		defer callers.Wait()
		defer cancel()
		use := node.KeyUse{Key: "k", Verb: fsm.Sign, Input: digest[:], Hash: crypto.SHA256, Here: true}
		for _, m := range l.Members {
			for range 10 {
				callers.Go(func() {
					for ctx.Err() == nil {
						m.UseKey(ctx, m.Self(), use)
					}
				})
			}
		}
		time.Sleep(time.Minute)
		for i, load := range loads(t, l.keyLab) {
			can, atOnce := []float64{50, 10, 40}[i], []int{1, 1, 4}[i]
			if load == nil || math.Abs(load.Rate/can-1) > 0.05 || math.Abs(load.Capacity/can-1) > 0.05 ||
				load.AtOnce != atOnce || load.UnderWay != atOnce || load.Waiting != 10-atOnce {
				t.Errorf("device %d does %v a second: %+v", i, can, load)
			}
			wantGauges(t, l.keyLab, l.Members[i], api.DeviceLoad{Waiting: 10 - atOnce, UnderWay: atOnce, AtOnce: atOnce, Capacity: can})
		}
	})
}

// A software device has no queue. A node that does not answer has no load.
func TestTheLoadOfASoftwareDeviceIsShown(t *testing.T) {
	t.Parallel()
	in(t, func(t *testing.T) {
		l := startKeys(t, 3, nodetest.Options{})
		m := l.Members[0]
		l.create(m, "k", hsm.ECDSAP256)
		time.Sleep(time.Minute)
		for range 100 {
			l.signs(m, "k")
			time.Sleep(250 * time.Millisecond)
		}
		l.Members[2].Close()
		shown := loads(t, l)
		if load := shown[0]; load == nil || math.Abs(load.Rate-4) > 0.5 || load.AtOnce != runtime.GOMAXPROCS(0) || load.Capacity != 0 {
			t.Errorf("a device that signs 4 times a second: %+v", load)
		}
		if load := shown[1]; load == nil || load.Rate != 0 {
			t.Errorf("a device that does nothing: %+v", load)
		}
		if shown[2] != nil {
			t.Errorf("a node that is down: %+v", shown[2])
		}
	})
}

// The list of devices says which nodes do not answer, and when each node last reported.
func TestTheListOfDevicesTellsWhoIsSilent(t *testing.T) {
	t.Parallel()
	in(t, func(t *testing.T) {
		l := startKeys(t, 3, nodetest.Options{})
		time.Sleep(time.Minute)
		for i, d := range listed(t, l) {
			if age := time.Since(d.ReportedAt); d.Silent || age < 0 || age > time.Minute {
				t.Errorf("device %d: silent %v, reported %v ago", i, d.Silent, age)
			}
		}
		l.Members[2].Close()
		closed := time.Now()
		time.Sleep(time.Hour)
		for i, d := range listed(t, l) {
			if d.State != "ready" || d.Silent != (i == 2) || d.ReportedAt.IsZero() || d.ReportedAt.After(closed) != (i != 2) {
				t.Errorf("device %d after node 2 was closed: %s, silent %v, reported at %v", i, d.State, d.Silent, d.ReportedAt)
			}
		}
	})
}
