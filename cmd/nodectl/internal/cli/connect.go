package cli

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

const (
	// RefreshAfter is how old a cluster file may get before the next command
	// that reaches the cluster refreshes it.
	RefreshAfter   = 10 * time.Minute
	refreshTimeout = 5 * time.Second
	// freshEnough is how old a node's state may be before nodectl says so. A node hears from
	// its leader several times in a heartbeat's timeout (500 ms). So a node without a leader
	// exceeds this before it refuses its first change.
	freshEnough = time.Second
)

// First returns the flag, else the variable, else the default.
func (a *App) First(flag, variable, otherwise string) string {
	if flag != "" {
		return flag
	}
	if value := a.Getenv(variable); value != "" {
		return value
	}
	return otherwise
}

// home returns the path of a file in ~/.config/keycustodian.
func (a *App) home(name string) string {
	folder := a.Getenv("XDG_CONFIG_HOME")
	if folder == "" {
		folder = filepath.Join(a.Getenv("HOME"), ".config")
	}
	return filepath.Join(folder, "keycustodian", name)
}

// ClusterPath returns the path of the cluster file: from --cluster, else from NODECTL_CLUSTER, else the default.
func (a *App) ClusterPath() string {
	return a.First(a.cluster, "NODECTL_CLUSTER", a.home("cluster.json"))
}

func (a *App) keyPath() string { return a.First(a.Key, "NODECTL_KEY", a.home("key.pem")) }

// Session is a connection to a cluster, or to one node's socket.
type Session struct {
	*client.Client
	App    *App
	File   *client.ClusterFile // nil where there is none, as on a socket
	Signer crypto.Signer       // the caller's key; nil on a socket until asked for
}

// Connect opens a session as the flags and the environment say.
func (a *App) Connect(ctx context.Context) (*Session, error) {
	s := &Session{App: a}
	var config client.Config
	var addresses []string
	if text := strings.TrimSpace(a.First(a.Addr, "NODECTL_ADDR", "")); text != "" {
		addresses = strings.Split(text, ",")
	}
	file, err := a.ClusterFile(ctx)
	socket := len(addresses) == 1 && strings.HasPrefix(addresses[0], "unix:")
	switch {
	case err == nil:
		s.File, config = file, file.Config(nil)
	case socket && errors.Is(err, fs.ErrNotExist):
	case socket && errors.Is(err, fs.ErrPermission) && a.ClusterPath() == a.home("cluster.json"): // HOME is another user's
	case errors.Is(err, fs.ErrNotExist):
		return nil, Hint("give the cluster file with NODECTL_CLUSTER or --cluster: cluster init writes it, and any operator may pass it on", err)
	default:
		return nil, a.BadClusterFile(err)
	}
	if addresses != nil {
		config.Addresses = addresses
	}
	config.Approval = a.Approval
	if !socket {
		if s.Signer, err = a.LoadKey(ctx); err != nil {
			return nil, err
		}
		config.Key = s.Signer
	}
	if s.Client, err = client.New(config); err != nil {
		return nil, Hint("addresses are host:port,host:port or unix:/path", &UsageError{Cause: err})
	}
	return s, nil
}

// BadClusterFile adds a hint to the error of a cluster file that cannot be used.
func (a *App) BadClusterFile(err error) error {
	var unread *fs.PathError // the file could not be read, so its content is not at fault
	if errors.As(err, &unread) {
		return err
	}
	return Hint("get another copy of the cluster file, from an operator whom you trust", fmt.Errorf("%s: %s", a.ClusterPath(), api.Plain(err.Error())))
}

// OperatorKey returns the caller's key. On a socket it reads the key at the first call.
func (s *Session) OperatorKey(ctx context.Context) (crypto.Signer, error) {
	if s.Signer == nil {
		signer, err := s.App.LoadKey(ctx)
		if err != nil {
			return nil, err
		}
		s.Signer = signer
	}
	return s.Signer, nil
}

// Call sends a request. If the answer takes its time, Call says so on stderr.
func (s *Session) Call(ctx context.Context, name string, request, response any) error {
	if s.App.Approval.Wait { // it shows its own progress
		return s.Wait(ctx, name, request, response)
	}
	done := s.App.Busy(Doing(name))
	answer, err := s.ask(ctx, name, request, response)
	done()
	s.SayAge(answer, err)
	s.sayAuditPending(response)
	return err
}

// Wait is Call without the message that it takes its time, for callers that show progress
// themselves.
func (s *Session) Wait(ctx context.Context, name string, request, response any) error {
	answer, err := s.ask(ctx, name, request, response)
	s.SayAge(answer, err)
	s.sayAuditPending(response)
	return err
}

// sayAuditPending says on stderr if a required sink lacks the record of a change.
func (s *Session) sayAuditPending(response any) {
	pending, what := false, "this is done"
	switch r := response.(type) {
	case *api.Ack:
		pending = r != nil && r.AuditPending
	case *api.ClientChange:
		pending = r != nil && r.AuditPending
	case *api.Key:
		pending = r != nil && r.AuditPending
	case *api.Ceremony:
		pending = r != nil && r.AuditPending
		if pending && r.State != api.CeremonyDone {
			what = "the cluster has taken this step of the ceremony"
		}
	}
	if pending {
		s.App.Say("note: %s, but a required audit sink fails: it gets the record when it works again", what)
	}
}

// SayAge says on stderr if an answer may be old.
func (s *Session) SayAge(answer client.Answer, err error) {
	switch {
	case err != nil:
	case answer.StateAge > freshEnough:
		s.App.Say("note: node %.32s has heard from no quorum for %s: this may be old", answer.Node, words.Duration(answer.StateAge.Round(time.Second)))
	case answer.StateAge < 0 && s.File != nil && answer.Node != "": // a node that is sealed or in no cluster has no state
		s.App.Say("note: node %.32s has heard from no quorum since its start: this may be old", answer.Node)
	}
}

// End refreshes the cluster file if it is old, and closes the session. A failure here does not
// fail the command, which is done.
func (s *Session) End(ctx context.Context) {
	defer s.Close()
	path := s.App.ClusterPath()
	info, err := os.Stat(path)
	if s.File == nil || err != nil || time.Since(info.ModTime()) < RefreshAfter {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	if cluster, err := s.Refresh(ctx); err == nil {
		if err := s.Keep(ctx, cluster); err != nil {
			hint := ""
			if errors.Is(err, ErrMemberGone) {
				hint = "; if that is right: nodectl cluster refresh"
			}
			s.App.Say("note: the cluster file was not refreshed: %s%s", api.Plain(err.Error()), hint)
		}
	}
}

// Freshen refreshes the cluster file now, before its members are compared with something that
// is signed. If the answering node knows an older list than the file, the file stays. Only
// commands that have to update the file (Trusting) return that as an error.
func (s *Session) Freshen(ctx context.Context) error {
	if s.File == nil {
		return nil
	}
	done := s.App.Busy(Doing(api.ClusterShow))
	cluster, err := s.Refresh(ctx)
	done()
	switch {
	case errors.Is(err, client.ErrOlder) && s.App.Trusting:
		return Hint("try again when a majority is in reach; if that does not help, get another copy of the cluster file from an operator whom you trust", err)
	case errors.Is(err, client.ErrOlder):
		s.App.Say("note: the nodes that answer know an older list of members than the cluster file: it stays as it is")
		return nil
	case err != nil:
		return err
	}
	return s.Keep(ctx, cluster)
}

// ErrMemberGone means that a member of an operator's cluster file is missing from a node's list.
var ErrMemberGone = errors.New("is no longer a member, or has another key")

// Keep writes the cluster file if the members have changed, and updates its modification time
// if they have not. The list is only one node's word. Keep names new members, and they stay
// among [App.NewMembers] until they are accepted. An operator's
// file drops a member, or takes another key for it, only in commands that have to do so
// (Trusting): a node that could hide members could have all shares dealt to itself. A key that the
// member's former key has signed is taken in any command.
func (s *Session) Keep(ctx context.Context, cluster api.Cluster) error {
	path := s.App.ClusterPath()
	if reflect.DeepEqual(cluster, s.File.Cluster) {
		now := time.Now()
		os.Chtimes(path, now, now)
		return nil
	}
	came, gone := MemberChanges(s.File.Cluster.Members, cluster.Members)
	if len(gone) > 0 && s.File.Operators != nil && !s.App.Trusting {
		if _, gone = MemberChanges(s.FollowKeys(ctx, s.File.Cluster.Members, cluster.Members), cluster.Members); len(gone) > 0 {
			return Hint("if that is right: nodectl cluster refresh, and repeat",
				fmt.Errorf("the node says that %s %w", strings.Join(gone, ", "), ErrMemberGone))
		}
	}
	if len(came) > 0 {
		if err := s.keepAccepted(ctx, cluster.Members); err != nil {
			return err
		}
	}
	for _, text := range came {
		s.App.Say("note: new in the cluster file: %s", text)
	}
	s.File.Cluster = cluster
	return s.File.Write(path)
}

// MemberChanges names the members that came and went. A member whose key changed is in both
// lists.
func MemberChanges(before, after []api.Endpoint) (came, gone []string) {
	for _, m := range after {
		if !hasMember(before, m) {
			came = append(came, MemberText(m))
		}
	}
	for _, m := range before {
		if !hasMember(after, m) {
			gone = append(gone, MemberText(m))
		}
	}
	return came, gone
}

// Member finds a node by its name, its ID or a unique prefix of either. A prefix of an ID needs
// at least api.ShortestID characters.
func (s *Session) Member(ctx context.Context, text string) (api.Endpoint, error) {
	if err := s.Freshen(ctx); err != nil {
		return api.Endpoint{}, err
	}
	members := s.Members()
	if s.File == nil {
		var cluster api.Cluster
		if err := s.Call(ctx, api.ClusterShow, nil, &cluster); err != nil {
			return api.Endpoint{}, err
		}
		members = cluster.Members
	}
	return FindMember(members, text)
}

// MemberForGood is Member for changes that cannot be undone: it needs the whole name or the ID.
// A command for node-1 that is repeated after node-1 is gone must not take node-10.
func (s *Session) MemberForGood(ctx context.Context, text string) (api.Endpoint, error) {
	m, err := s.Member(ctx, text)
	if err != nil || m.Name == text || len(text) >= api.ShortestID && strings.HasPrefix(m.ID, text) {
		return m, err
	}
	return api.Endpoint{}, Hint("give the whole name or the ID: this cannot be undone", fmt.Errorf("no member is called %.80q", text))
}

// Members returns the members in the cluster file.
func (s *Session) Members() []api.Endpoint {
	if s.File == nil {
		return nil
	}
	return s.File.Cluster.Members
}

// FindMember returns the member with this name or ID, or else the only one whose name or ID begins with text.
// The beginning of an ID needs at least [api.ShortestID] characters.
func FindMember(members []api.Endpoint, text string) (api.Endpoint, error) {
	var found []api.Endpoint
	for _, m := range members {
		if m.Name == text || m.ID == text {
			return m, nil
		}
		if text != "" && strings.HasPrefix(m.Name, text) || len(text) >= api.ShortestID && strings.HasPrefix(m.ID, text) {
			found = append(found, m)
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return api.Endpoint{}, Hint("see nodectl cluster members", fmt.Errorf("no member is called %.80q", text))
	}
	return api.Endpoint{}, Hint("give the whole name or ID", fmt.Errorf("%.80q fits %d members", text, len(found)))
}

// InSession opens a session, does work in it, and ends it.
func (a *App) InSession(c *cobra.Command, work func(ctx context.Context, s *Session) error) error {
	ctx, cancel := a.Context(c)
	defer cancel()
	s, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	defer s.End(ctx)
	return work(ctx, s)
}

// Ask opens a session, sends one request, and ends the session.
func (a *App) Ask(ctx context.Context, name string, request, response any) error {
	s, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	defer s.End(ctx)
	return s.Call(ctx, name, request, response)
}

// Socket is a client for the node's own socket, without credentials.
func (a *App) Socket() (*client.Client, error) {
	c, err := client.New(client.Config{Addresses: []string{a.First(a.Addr, "NODECTL_ADDR", "")}})
	if err != nil {
		return nil, Hint("give the node's socket: --addr unix:/run/keycustodian/socket", Usage("this is done on the node itself, over its unix socket"))
	}
	return c, nil
}
