package engine

import (
	"encoding/json"
	"net"
	"net/http"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

func TestAStaleDeviceRowIsNoReport(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "s")
	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	var live atomic.Pointer[api.DeviceDetails]
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(live.Load()) // the client reports a failure
	})}
	go server.Serve(listener)
	defer server.Close()
	c, err := client.New(client.Config{Addresses: []string{"unix:" + socket}})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	file := &client.ClusterFile{Cluster: api.Cluster{Members: []api.Endpoint{{ID: "a"}}}}
	r := &Run{Engine: New(session.New(c, file, "", 0, session.User{})), failedQueries: map[string]int{}}
	r.plan = &ReviewedPlan{Plan: &plan.Plan{Doc: &plandoc.Document{}}}
	r.invalidateViews()
	r.viewOf("a").cachedStatus = &api.Status{Devices: []api.Device{{Node: "a", State: "ready"}}}
	for state, want := range map[string]bool{
		"ready": true, api.DeviceFormer: true,
		"blank": false, "gone": false, "locked": false, "shares missing": false, "foreign DKEK": false,
	} {
		live.Store(&api.DeviceDetails{Device: api.Device{State: state}})
		if got, err := r.isDeviceReported(t.Context(), "a"); got != want || err != nil {
			t.Errorf("a device that is listed as ready, and is %s: %v, %v; want %v", state, got, err, want)
		}
	}
}
