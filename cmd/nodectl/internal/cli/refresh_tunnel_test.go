package cli

import (
	"context"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile/memberstest"
)

// The nodes a, b and c are reachable only through forwarded ports. The new member x is reachable directly.
func TestARefreshKeepsForwardedPorts(t *testing.T) {
	refreshes := map[string]func(context.Context, *Session) error{
		"agent": func(ctx context.Context, s *Session) error { return s.refreshAndSave(ctx) },
		"plan":  func(ctx context.Context, s *Session) error { return s.TrustStore().Refresh(ctx) },
		"command": func(ctx context.Context, s *Session) error {
			defer s.RefreshAndClose(ctx)
			return s.Call(ctx, api.WhoAmI, nil, nil)
		},
	}
	for name, refresh := range refreshes {
		for _, who := range []string{"operator", "client"} {
			for _, given := range []string{"flag", "file", "file, one node up", "file and flag", "flag, no saving"} {
				t.Run(name+"/"+who+"/"+given, func(t *testing.T) { testForwardedPorts(t, who, given, refresh) })
			}
		}
	}
}

func testForwardedPorts(t *testing.T, who, given string, refresh func(context.Context, *Session) error) {
	f := newSharedFile(t)
	file, err := client.ReadClusterFile(f.path)
	f.must(err)
	routes := map[string]string{f.x.Address: f.x.Address}
	var flag []string
	for i, m := range file.Cluster.Members {
		routes[m.Name+".file:1"], routes[m.Name+".flag:1"] = m.Address, m.Address
		if strings.Contains(given, "file") {
			file.Cluster.Members[i].Address = m.Name + ".file:1"
		}
		if strings.Contains(given, "flag") {
			flag = append(flag, m.Name+".flag:1")
		}
	}
	f.must(file.Write(f.path))
	f.must(os.Chtimes(f.path, time.Time{}, time.Now().Add(-time.Hour)))
	memberstest.SetMembers(4, f.a, f.b, f.c, f.x)
	if strings.Contains(given, "one node up") {
		memberstest.Stop(f.b, f.c)
	}
	a := &App{
		Streams: Streams{Err: io.Discard}, Getenv: func(string) string { return "" }, clusterFlag: f.path, Key: who,
		keys: f.keys, Addr: strings.Join(flag, ","), NoPrompt: strings.Contains(given, "no saving"),
		Dial: func(ctx context.Context, address string) (net.Conn, error) {
			if routes[address] == "" {
				return nil, os.ErrPermission
			}
			return new(net.Dialer).DialContext(ctx, "tcp", routes[address])
		},
	}
	s, err := a.Connect(t.Context())
	f.must(err)
	defer s.Close()
	before := s.Addresses()
	for range 2 {
		f.must(refresh(t.Context(), s))
	}

	for _, address := range before {
		if !slices.Contains(s.Addresses(), address) {
			t.Errorf("%s is missing from %v", address, s.Addresses())
		}
	}
	_, err = s.Do(client.WithMember(t.Context(), f.a.Endpoint), api.WhoAmI, nil, nil)
	f.must(err)
	saved, err := client.ReadClusterFile(f.path)
	f.must(err)
	if !slices.Equal(saved.Addresses()[:3], file.Addresses()) {
		t.Errorf("the file has %v, and had %v", saved.Addresses(), file.Addresses())
	}
	f.must(s.refreshAndSave(t.Context()))
	memberstest.Stop(f.a, f.b, f.c)
	if _, err := s.Do(t.Context(), api.WhoAmI, nil, nil); err != nil {
		t.Errorf("the new member is not followed: %v", err)
	}
}
