package cli

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// FlagOrEnv returns the first non-empty value among flag, the named environment variable, and fallback.
func (a *App) FlagOrEnv(flag, variable, fallback string) string {
	if flag != "" {
		return flag
	}
	if value := a.Getenv(variable); value != "" {
		return value
	}
	return fallback
}

// configPath returns the path of a file in $XDG_CONFIG_HOME/keycustodian, by default ~/.config/keycustodian.
func (a *App) configPath(name string) string {
	dir := a.Getenv("XDG_CONFIG_HOME")
	if dir == "" {
		dir = filepath.Join(a.Getenv("HOME"), ".config")
	}
	return filepath.Join(dir, "keycustodian", name)
}

// ClusterPath returns the path of the cluster file. --cluster overrides NODECTL_CLUSTER, which overrides the default.
func (a *App) ClusterPath() string {
	return a.FlagOrEnv(a.clusterFlag, "NODECTL_CLUSTER", a.configPath("cluster.json"))
}

// SetClusterPath makes the rest of the command use another cluster file.
func (a *App) SetClusterPath(path string) { a.clusterFlag = path }

func (a *App) keyPath() string { return a.FlagOrEnv(a.Key, "NODECTL_KEY", a.configPath("key.pem")) }

// Session is a connection to a cluster, or to the Unix socket of one node.
type Session struct {
	// PrintsStatus omits the note about a stale status, if the text of the status itself warns of a lost quorum.
	PrintsStatus bool

	*client.Client
	App    *App
	File   *client.ClusterFile // may be nil on a socket, where the cluster file is optional
	Signer crypto.Signer       // the caller's key; on a socket, nil until OperatorKey loads it

	trust *trust.Store // created on demand by TrustStore
}

// Connect opens a session that is configured by the flags and the environment. It requires a cluster file and the
// caller's key, unless the address is a Unix socket. Close the session with [Session.RefreshAndClose].
func (a *App) Connect(ctx context.Context) (*Session, error) {
	return a.connect(ctx, &Session{App: a})
}

// Reconnect opens another session from the current content of the cluster file. It reuses the caller's key, so it
// never prompts. s remains open.
func (s *Session) Reconnect(ctx context.Context) (*Session, error) {
	return s.App.connect(ctx, &Session{App: s.App, Signer: s.Signer})
}

// connect reads the cluster file, creates the client of s and returns s. It loads the caller's key unless s has one.
func (a *App) connect(ctx context.Context, s *Session) (*Session, error) {
	var clientUpdatesFile bool
	var config client.Config
	var addresses []string
	if text := strings.TrimSpace(a.FlagOrEnv(a.Addr, "NODECTL_ADDR", "")); text != "" {
		addresses = strings.Split(text, ",")
	}

	file, err := a.ReadClusterFile(ctx)
	isSocket := len(addresses) == 1 && strings.HasPrefix(addresses[0], "unix:")
	switch {
	case err == nil:
		s.File = file
		config = file.Config(nil) // the key is added below
	case isSocket && errors.Is(err, fs.ErrNotExist): // a socket needs no cluster file
	case isSocket && errors.Is(err, fs.ErrPermission) && a.ClusterPath() == a.configPath("cluster.json"):
		// The default file is unreadable if HOME belongs to another user. Continue without it.
	case errors.Is(err, fs.ErrNotExist):
		return nil, WithHint("specify the cluster file with NODECTL_CLUSTER or --cluster; "+
			"cluster setup writes it, and any operator can send you a copy", err)
	default:
		return nil, a.WithClusterFileHint(err)
	}

	if addresses != nil {
		config.Addresses = addresses
	}
	config.Approval, config.Dial = a.Approval, a.Dial
	if a.wait != nil {
		config.Approval.Progress = func(p api.Pending) { s.ReportPending(ctx, p) }
		config.Approval.Replaced = func(p api.Pending) { s.reportIfVoided(ctx, p) }
	}
	if !isSocket {
		if config.Key, err = s.OperatorKey(ctx); err != nil {
			return nil, err
		}
		// Setting config.File lets the client save membership changes in the cluster file. Shell completion, which
		// sets NoPrompt, must not wait for that update.
		info, err := os.Stat(a.ClusterPath())
		isRegularFile := err == nil && info.Mode().IsRegular()
		if isRegularFile && !a.NoPrompt {
			config.File = a.ClusterPath()
			// An operator's client saves only removals. The trust store checks and saves the other changes.
			clientUpdatesFile = !file.HasOperator(s.Signer)
		}
	}
	if s.Client, err = client.New(config); err != nil {
		return nil, WithHint("specify addresses as host:port,host:port or unix:/path", &usage.Error{Cause: err})
	}
	s.TrustStore().ClientUpdatesFile = clientUpdatesFile
	return s, nil
}

// WithClusterFileHint adds the path and a hint to an error about the content of the cluster file.
func (a *App) WithClusterFileHint(err error) error {
	var pathErr *fs.PathError // the file could not be read, so its content is not at fault
	if errors.As(err, &pathErr) {
		return err
	}
	return WithHint("get another copy of the cluster file, from an operator whom you trust",
		fmt.Errorf("%s: %s", a.ClusterPath(), api.Plain(err.Error())))
}

// OperatorKey returns the caller's key. A session on a socket loads the key on first use.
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

// Call sends a request to the named route. On stderr, it shows progress if the response is slow, and prints any
// warnings about the response.
func (s *Session) Call(ctx context.Context, route string, request, response any) error {
	stopProgress := s.App.StartProgress(describe.RouteActivity(route))
	metadata, err := s.send(ctx, route, request, response)
	stopProgress()
	s.LogResponseWarnings(s.omitRepeatedNote(metadata, response), err)
	return err
}

// CallNoProgress is like [Session.Call], but leaves it to the calling code to show progress.
func (s *Session) CallNoProgress(ctx context.Context, route string, request, response any) error {
	metadata, err := s.send(ctx, route, request, response)
	s.LogResponseWarnings(s.omitRepeatedNote(metadata, response), err)
	return err
}

// omitRepeatedNote clears the age in metadata if [Session.PrintsStatus] applies to response.
func (s *Session) omitRepeatedNote(metadata client.Answer, response any) client.Answer {
	if st, ok := response.(*api.Status); ok && s.PrintsStatus && slices.Contains(st.Topics, api.TopicQuorum) {
		if s.App.Output != "json" {
			metadata.StateAge = 0
		}
	}
	return metadata
}

// LogResponseWarnings prints a note if a response may be stale, or if its audit record has not reached a required
// sink. It does nothing if err is not nil.
func (s *Session) LogResponseWarnings(metadata client.Answer, err error) {
	if err != nil {
		return
	}
	for _, text := range describe.ResponseNotes(metadata, s.File != nil) {
		s.App.Infof("note: %s", text)
	}
}

// FindMember finds a node by its name, its ID or a unique prefix of either. A prefix of an ID needs
// at least api.ShortestID characters.
func (s *Session) FindMember(ctx context.Context, text string) (api.Endpoint, error) {
	return s.TrustStore().ResolveMember(ctx, text)
}

// Members returns the members in the cluster file.
func (s *Session) Members() []api.Endpoint {
	if s.File == nil {
		return nil
	}
	return s.File.Cluster.Members
}

// WithSession opens a session, calls work, and closes the session.
func (a *App) WithSession(c *cobra.Command, work func(ctx context.Context, s *Session) error) error {
	ctx, cancel := a.Context(c)
	defer cancel()
	s, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	defer s.RefreshAndClose(ctx)
	return work(ctx, s)
}

// Call opens a session, sends one request, and closes the session.
func (a *App) Call(ctx context.Context, route string, request, response any) error {
	s, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	defer s.RefreshAndClose(ctx)
	return s.Call(ctx, route, request, response)
}

// SocketClient returns a client without credentials for the Unix socket that --addr or NODECTL_ADDR specifies.
// Without either, it uses the first of a.LocalSockets that exists. [App.Connect] has no such fallback, because its
// commands go to the cluster of the cluster file.
func (a *App) SocketClient() (*client.Client, error) {
	address := a.FlagOrEnv(a.Addr, "NODECTL_ADDR", "")
	if i := slices.IndexFunc(a.LocalSockets, maySocketExist); address == "" && i >= 0 {
		address = "unix:" + a.LocalSockets[i]
	}
	c, err := client.New(client.Config{Addresses: []string{address}})
	if err != nil {
		return nil, WithHint("check that the node is running, or specify its socket with --addr unix:PATH",
			usage.Errorf("this command must be run on the node itself, over its unix socket"))
	}
	return c, nil
}

// maySocketExist reports whether path exists, or is in a directory that the caller may not search. In that case, the
// connection fails with an error about permissions, instead of reaching another node.
func maySocketExist(path string) bool {
	_, err := os.Stat(path)
	return err == nil || errors.Is(err, fs.ErrPermission)
}
