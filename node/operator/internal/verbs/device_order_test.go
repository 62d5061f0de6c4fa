package verbs

import (
	"context"
	"crypto/ed25519"
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// verbsWithStatus returns Verbs that tolerate a clock skew of an hour, and whose node always responds with status.
func verbsWithStatus(t *testing.T, status api.Status) *Verbs {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(status)
	}))
	t.Cleanup(server.Close)
	dial := func(context.Context) (net.Conn, error) { return net.Dial("tcp", server.Listener.Addr().String()) }
	c, err := client.New(client.Config{Addresses: []string{"unix:test"}, DialSocket: dial})
	if err != nil {
		t.Fatal(err)
	}
	file := &client.ClusterFile{Cluster: api.Cluster{ID: strings.Repeat("1", 32)}}
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	return NewInteractive(session.New(c, file, "", time.Hour, session.User{Key: key}))
}

func TestOrderStartsWithinTheClockSkew(t *testing.T) {
	status := api.Status{LogTime: time.Now().Add(time.Hour)}
	status.Node.Time = status.LogTime.Add(time.Hour)
	if got := verbsWithStatus(t, status).orderStart(t.Context()); !got.Equal(status.LogTime) {
		t.Errorf("got %v, want %v", got, status.LogTime)
	}
}

func TestOrderRejectsALongNodeID(t *testing.T) {
	device := api.DeviceDetails{}
	device.Node = strings.Repeat("1", 34)
	_, err := verbsWithStatus(t, api.Status{}).signOrder(t.Context(), device, fsm.DeviceStatement{Act: fsm.ActWipe})
	if err == nil || !strings.Contains(err.Error(), device.Node) {
		t.Errorf("got %v, want an error about the node ID", err)
	}
}

func TestAWipeSendsAcceptLossOnlyToAMemberThatKnowsIt(t *testing.T) {
	for readsTo, want := range map[uint64]bool{14: false, 15: true} {
		requests := make(chan api.WipeRequest, 1)
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Type", "application/json")
			switch r.URL.Path {
			case "/v1/device/wipe":
				var request api.WipeRequest
				json.NewDecoder(r.Body).Decode(&request)
				requests <- request
				json.NewEncoder(w).Encode(api.Ack{})
			case "/v1/device":
				var d api.DeviceDetails
				d.Node = "a"
				json.NewEncoder(w).Encode(d)
			default:
				json.NewEncoder(w).Encode(api.Status{Members: []api.Member{{ID: "a", ReadsTo: readsTo}}})
			}
		}))
		t.Cleanup(server.Close)
		dial := func(context.Context) (net.Conn, error) { return net.Dial("tcp", server.Listener.Addr().String()) }
		c, err := client.New(client.Config{Addresses: []string{"unix:test"}, DialSocket: dial})
		if err != nil {
			t.Fatal(err)
		}
		user := session.User{Confirm: func(context.Context, session.Topic, string) error { return nil }}
		v := NewInteractive(session.New(c, nil, "", time.Hour, user))
		if _, _, err := v.WipeDevice(t.Context(), "a", true /* acceptLoss */); err != nil {
			t.Fatal(err)
		}
		if got := (<-requests).AcceptLoss; got != want {
			t.Errorf("at command version %d, AcceptLoss = %v, want %v", readsTo, got, want)
		}
	}
}
