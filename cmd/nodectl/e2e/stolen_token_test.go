package e2e

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/transport"
)

// tokens steals a token. The thief becomes one member, without a share or the DKEK, until it is
// removed. After that its key and the token are worthless, and so are tokens that were never
// made, have expired or were revoked.
func (s *siege) tokens(t *testing.T) {
	stolen := s.token(t)
	thief, late := s.stranger(t, "thief"), s.stranger(t, "late")
	s.Route(thief, "join", stolen)
	s.Nodectl(nil, "cluster", "refresh")
	_, key := thief.NodeKey()
	s.members(t, 4)
	thief.AwaitHealth(func(h api.Health) bool { return h.Quorum })

	// The thief has no share and no DKEK.
	if shares, _ := os.ReadDir(filepath.Join(thief.Dir, "data", "shares")); len(shares) > 0 {
		t.Errorf("the node that joined with the token has shares: %v", shares)
	}
	status, _, err := s.Client(s.Nodes[0]).Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range status.Devices {
		if d.Name == thief.Name && d.KCV != "" {
			t.Errorf("its device has the DKEK: %+v", d)
		}
	}

	useless := map[string]string{"used": stolen, "taken back": s.takenBack(t), "made up": s.madeUp(t, stolen)}
	useless["expired"] = s.expired(t, thief) // last: making a token deletes those that have expired
	s.unmoved(t, func(t *testing.T) {
		for what, token := range useless {
			if code, _, said := s.TryRoute(late, "join", token); code != 1 || !strings.Contains(said, "expired") {
				t.Errorf("a token that was %s: %s", what, said)
			}
		}
	})
	s.members(t, 4)

	// If a member is removed, its open connections are closed.
	inside, first, err := proctest.DialPeer(t.Context(), s.Nodes[0].Addr, "kc-peer/1", key)
	if err != nil || first != 1 {
		t.Fatalf("the thief is a member, and is greeted with %d: %v", first, err)
	}
	defer inside.Close()
	thief.Kill()
	s.Nodectl(nil, "cluster", "remove", thief.Name, "--yes")
	s.members(t, 3)
	if _, err := io.Copy(io.Discard, inside); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("a removed member's connection stays open")
	}
	s.unmoved(t, func(t *testing.T) {
		// The thief's own process, which was down during the removal, is told and ends. It is
		// told again if it has forgotten that.
		os.Remove(filepath.Join(thief.Dir, "data", "removed"))
		thief.Start()
		if said := thief.AwaitExit(t, api.ExitFinal, api.ExitFailed); !strings.Contains(said, "was removed") { // at its start or later
			t.Errorf("it is not told: %s", said)
		}
		for _, n := range s.Nodes {
			for _, protocol := range proctest.MemberProtocols {
				conn, first, err := proctest.DialPeer(t.Context(), n.Addr, protocol, key)
				if err != nil {
					if !proctest.IsRefusal(err) {
						t.Errorf("the removed member asks for %s at %s and is not refused: %v", protocol, n.Name, err)
					}
					continue
				}
				if more, _ := io.Copy(io.Discard, conn); first != 2 || more > 0 {
					t.Errorf("the removed member speaks %s at %s: %d and %d bytes", protocol, n.Name, first, more)
				}
				conn.Close()
			}
		}
	})
	s.members(t, 3)
}

// token makes a join token, and returns its file.
func (s *siege) token(t *testing.T) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(path, []byte(s.Route(nil, "token")), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// expired makes a token that expires at once. No node makes one for an operator, so a lying
// member says that an operator has asked for it.
func (s *siege) expired(t *testing.T, liar *proctest.Node) string {
	token := readToken(t, s.token(t))
	rand.Read(token.Secret[:])
	registered := tokenFingerprint(t, token)
	operator, err := transport.FingerprintOf(s.Key.Public())
	if err != nil {
		t.Fatal(err)
	}
	i := s.Impersonate(liar, proctest.FreeAddress(t))
	var expires time.Time
	proctest.Eventually(t, "a token that lasts a moment is taken", func(context.Context) error {
		expires = time.Now().Add(2 * time.Second)
		return i.Propose(s.Nodes, dkek.Fingerprint(operator), &fsm.TokenCreate{
			Fingerprint: dkek.Fingerprint(registered), Name: "brief", Expires: expires.UnixMilli(),
		})
	})
	time.Sleep(time.Until(expires) + time.Millisecond)
	return writeToken(t, token)
}

// takenBack makes a token and revokes it.
func (s *siege) takenBack(t *testing.T) string {
	path := s.token(t)
	registered := tokenFingerprint(t, readToken(t, path))
	s.Nodectl(nil, "cluster", "token", "remove", registered.String())
	return path
}

// madeUp returns a token with a secret that was never registered.
func (s *siege) madeUp(t *testing.T, like string) string {
	token := readToken(t, like)
	rand.Read(token.Secret[:])
	return writeToken(t, token)
}

func readToken(t *testing.T, path string) *api.JoinToken {
	t.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	token, err := api.ParseJoinToken(string(content))
	if err != nil {
		t.Fatal(err)
	}
	return token
}

func writeToken(t *testing.T, token *api.JoinToken) (path string) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "token")
	text, err := token.Text()
	if err == nil {
		err = os.WriteFile(path, []byte(text), 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	return path
}

func tokenFingerprint(t *testing.T, token *api.JoinToken) transport.Fingerprint {
	t.Helper()
	f, err := transport.JoinTokenFingerprint(token.Secret[:])
	if err != nil {
		t.Fatal(err)
	}
	return f
}

// stranger starts a node that is in no cluster. It is not one of the nodes that serve clients.
func (s *siege) stranger(t *testing.T, name string) *proctest.Node {
	t.Helper()
	n := s.Add(name)
	n.AwaitHealth(func(h api.Health) bool { return h.State != api.StateSealed })
	return n
}

// members waits until a node knows this many members, and all of them can vote.
func (s *siege) members(t *testing.T, count int) {
	t.Helper()
	c := s.Client()
	proctest.Eventually(t, fmt.Sprintf("%d members vote", count), func(ctx context.Context) error {
		status, _, err := c.Status(ctx)
		voters := 0
		for _, m := range status.Members {
			if m.Suffrage == "voter" {
				voters++
			}
		}
		if len(status.Members) != count || voters != count {
			return errors.Join(err, fmt.Errorf("%d members, %d vote", len(status.Members), voters))
		}
		return err
	})
}
