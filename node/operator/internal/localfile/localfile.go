// Package localfile writes and reads backups, escrow files and share files on the caller's machine. It signs nothing.
// Package operator documents the exported functions in full.
package localfile

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// IsAbsent reports whether a path does not exist or cannot be examined. An attempt to write the latter says why.
func IsAbsent(path string) bool {
	_, err := os.Lstat(path)
	return err != nil
}

func CheckDir(path string) error {
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return hints.Wrap("make the folder first, or name another", err)
	case err == nil && !info.IsDir():
		return &fs.PathError{Op: "write into", Path: path, Err: syscall.ENOTDIR}
	}
	return err
}

// MkdirAll creates a folder and its parents durably.
func MkdirAll(path string) error {
	if !IsAbsent(path) {
		return nil
	} else if err := MkdirAll(filepath.Dir(path)); err != nil {
		return err
	}
	return errors.Join(os.MkdirAll(path, 0o700), atomicfile.SyncDir(filepath.Dir(path)))
}

// writeVerified durably writes a new file that only its owner can read, reads it back, and verifies it. After an
// error it removes the file.
func writeVerified(path string, content []byte, verify func(read []byte) error) error {
	if err := secret.WriteNewFile(path, content, 0o600); err != nil {
		return err
	}
	read, err := os.ReadFile(path)
	if err == nil {
		if err = verify(read); err == nil && bytes.Equal(read, content) {
			return nil
		}
		err = fmt.Errorf("%s does not read as it was written: %w", path, errors.Join(err, keyblob.ErrMalformed))
	}
	return errors.Join(err, os.Remove(path))
}

// fileRetryTimeout is how long fetching or recording a file is retried.
const fileRetryTimeout = 20 * time.Second

// localCeremony is an open ceremony, as the node on the socket shows it.
type localCeremony struct {
	api.Ceremony
	request *fsm.CeremonyRequest
	node    string // the ID of that node
}

func (c *localCeremony) isLocal(id dkek.NodeID) bool { return id.String() == c.node }

// checkReady returns an error unless the node takes part, and operators have approved. what names the ceremony, and
// uninvolved is the error's text for a node without a part.
func (c *localCeremony) checkReady(what string, takesPart bool, uninvolved string) error {
	if !takesPart {
		return hints.Wrap("nodectl ceremony show "+c.ID+" shows which nodes do", errors.New(uninvolved))
	}
	if c.State == api.CeremonyOpen {
		return hints.Wrap(fmt.Sprintf("%d of %d operators have approved; others run nodectl ceremony approve %s",
			len(c.Approvals), c.Needed, c.ID), fmt.Errorf("the %s is not approved yet", what))
	}
	return nil
}

// findFileCeremony returns the open ceremony of a kind that writes or takes files, or nil. There is at most one.
func findFileCeremony(ctx context.Context, s *session.Session, kind fsm.CeremonyKind) (*localCeremony, error) {
	list, err := s.ListCeremonies(ctx, api.CeremonyListQuery{Open: true})
	if err != nil {
		return nil, err
	}
	for _, c := range list {
		if c.Kind != kind.String() || c.Outcome != "" {
			continue
		}
		resp, err := s.Client.Do(ctx, api.CeremonyShow, api.CeremonyQuery{ID: c.ID}, &c)
		if err != nil {
			return nil, err
		}
		switch o, err := fsm.ParseCeremonyRequest(c.Open); {
		case err != nil:
			return nil, err
		case o.Kind != kind:
			return nil, fmt.Errorf("the node shows ceremony %s as of kind %s, and it is a %s", c.ID, kind, o.Kind)
		case o.Plan == nil || len(o.Files) > 0: // an escrow or export, or a create or reshare from files
			return &localCeremony{Ceremony: c, request: o, node: resp.Node}, nil
		}
	}
	return nil, nil
}

// enterSecrets sends secrets to the node, joined into one, and wipes that copy.
func enterSecrets[T any](
	ctx context.Context, send func(context.Context, []byte) (T, error), secrets ...*dkek.Secret,
) (T, error) {
	size := 0
	for _, s := range secrets {
		size += s.Len()
	}
	body := make([]byte, 0, size)
	defer secret.Wipe(body[:size])
	for _, s := range secrets {
		s.With(func(p []byte) { body = append(body, p...) })
	}
	return send(ctx, body)
}

// recordFile tells the cluster that the file at path is written. It retries after an uncertain failure, since the
// cluster records a file only once. remedy says what to do with a file that was not recorded.
func recordFile(ctx context.Context, s *session.Session, path string, q api.WrittenRequest, remedy string) (
	api.Ceremony, error,
) {
	for began := time.Now(); ; {
		after, err := s.Client.DKEKWritten(s.WithTrace(ctx), q)
		if err == nil {
			return after, nil
		}
		apiErr, ok := errors.AsType[*api.Error](err)
		refused := ok && apiErr.Code.Exit() != api.ExitRetry
		if refused || time.Since(began) > fileRetryTimeout || retry.Sleep(ctx, time.Second) != nil {
			hint := fmt.Sprintf("keep the file until the nodes answer: if nodectl audit -o wide then shows "+
				"file.written with %x, the file counts; if not, %s", q.SHA256, remedy)
			// %v hides an unknown outcome, whose hint would replace this one.
			err = fmt.Errorf("%s is written, but the cluster may not have recorded it: %v", path, err)
			return after, hints.Wrap(hint, err)
		}
	}
}
