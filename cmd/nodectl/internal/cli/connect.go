package cli

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// FlagOrEnv returns the flag, else the variable, else the default.
func (a *App) FlagOrEnv(flag, variable, fallback string) string {
	if flag != "" {
		return flag
	}
	if value := a.Getenv(variable); value != "" {
		return value
	}
	return fallback
}

// configPath returns the path of a file in ~/.config/keycustodian.
func (a *App) configPath(name string) string {
	dir := a.Getenv("XDG_CONFIG_HOME")
	if dir == "" {
		dir = filepath.Join(a.Getenv("HOME"), ".config")
	}
	return filepath.Join(dir, "keycustodian", name)
}

// ClusterPath returns the path of the cluster file: from --cluster, else from NODECTL_CLUSTER, else the default.
func (a *App) ClusterPath() string {
	return a.FlagOrEnv(a.cluster, "NODECTL_CLUSTER", a.configPath("cluster.json"))
}

func (a *App) keyPath() string { return a.FlagOrEnv(a.Key, "NODECTL_KEY", a.configPath("key.pem")) }

// Session is a connection to a cluster, or to one node's socket.
type Session struct {
	*client.Client
	App    *App
	File   *client.ClusterFile // nil where there is none, as on a socket
	Signer crypto.Signer       // the caller's key; nil on a socket until asked for

	trust *trust.Store
}

// Connect opens a session as the flags and the environment say.
func (a *App) Connect(ctx context.Context) (*Session, error) {
	s := &Session{App: a}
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
		s.File, config = file, file.Config(nil)
	case isSocket && errors.Is(err, fs.ErrNotExist):
	case isSocket && errors.Is(err, fs.ErrPermission) && a.ClusterPath() == a.configPath("cluster.json"): // HOME is another user's
	case errors.Is(err, fs.ErrNotExist):
		return nil, WithHint("give the cluster file with NODECTL_CLUSTER or --cluster: cluster init writes it, and any operator may pass it on", err)
	default:
		return nil, a.WithClusterFileHint(err)
	}
	if addresses != nil {
		config.Addresses = addresses
	}
	config.Approval = a.Approval
	if !isSocket {
		if s.Signer, err = a.LoadKey(ctx); err != nil {
			return nil, err
		}
		config.Key = s.Signer
		if info, err := os.Stat(a.ClusterPath()); err == nil && info.Mode().IsRegular() && !a.NoPrompt { // a completion must not wait
			config.File, clientUpdatesFile = a.ClusterPath(), !file.HasOperator(s.Signer)
		}
	}
	if s.Client, err = client.New(config); err != nil {
		return nil, WithHint("addresses are host:port,host:port or unix:/path", &UsageError{Cause: err})
	}
	s.TrustStore().ClientUpdatesFile = clientUpdatesFile
	return s, nil
}

// WithClusterFileHint adds a hint to the error of a cluster file that cannot be used.
func (a *App) WithClusterFileHint(err error) error {
	var pathErr *fs.PathError // the file could not be read, so its content is not at fault
	if errors.As(err, &pathErr) {
		return err
	}
	return WithHint("get another copy of the cluster file, from an operator whom you trust", fmt.Errorf("%s: %s", a.ClusterPath(), api.Plain(err.Error())))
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
		return s.CallNoProgress(ctx, name, request, response)
	}
	done := s.App.StartProgress(describe.RouteActivity(name))
	answer, err := s.send(ctx, name, request, response)
	done()
	s.LogResponseWarnings(answer, err)
	return err
}

// CallNoProgress is Call without the message that it takes its time, for callers that show progress
// themselves.
func (s *Session) CallNoProgress(ctx context.Context, name string, request, response any) error {
	answer, err := s.send(ctx, name, request, response)
	s.LogResponseWarnings(answer, err)
	return err
}

// LogResponseWarnings says on stderr if an answer may be old, or lacks its audit record.
func (s *Session) LogResponseWarnings(answer client.Answer, err error) {
	if err != nil {
		return
	}
	for _, text := range describe.ResponseNotes(answer, s.File != nil) {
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

// WithSession opens a session, does work in it, and ends it.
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

// Call opens a session, sends one request, and ends the session.
func (a *App) Call(ctx context.Context, name string, request, response any) error {
	s, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	defer s.RefreshAndClose(ctx)
	return s.Call(ctx, name, request, response)
}

// SocketClient is a client for the node's own socket, without credentials.
func (a *App) SocketClient() (*client.Client, error) {
	c, err := client.New(client.Config{Addresses: []string{a.FlagOrEnv(a.Addr, "NODECTL_ADDR", "")}})
	if err != nil {
		return nil, WithHint("give the node's socket: --addr unix:/run/keycustodian/socket for the packaged service",
			UsageErrorf("this is done on the node itself, over its unix socket"))
	}
	return c, nil
}
