// Package localfile reads and writes backups, escrow files and share files on the caller's machine, on behalf of
// package operator, which documents the user-visible behaviour. It signs nothing.
//
// Escrow files and share files both hold shares of the DKEK (device key encryption key). An escrow file is encrypted to
// one person, and a threshold of such files recovers the DKEK. A share file (.pbe) is protected by a password, and all
// files of its export are needed. Both are written and read in a ceremony, an operation that operators must approve.
//
// Start with [WriteBackup], [WriteEscrowFiles], [WriteShareFile] and [EnterShares]. The writers refuse to overwrite
// an existing file. They sync each new file, read it back and verify it before they report it to the cluster.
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
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// IsAbsent reports whether path does not exist or cannot be examined. In the latter case, a subsequent attempt to write
// the file reports the cause.
func IsAbsent(path string) bool {
	_, err := os.Lstat(path)
	return err != nil
}

// CheckDir returns an error unless path is an existing directory.
func CheckDir(path string) error {
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return hints.Wrap("create the directory first, or specify another one", err)
	case err == nil && !info.IsDir():
		return &fs.PathError{Op: "write into", Path: path, Err: syscall.ENOTDIR}
	}
	return err
}

// MkdirAll durably creates a directory and any missing parents. It does nothing if path exists, even as a file.
func MkdirAll(path string) error {
	if !IsAbsent(path) {
		return nil
	}
	if err := MkdirAll(filepath.Dir(path)); err != nil {
		return err
	}
	mkdirErr := os.MkdirAll(path, 0o700)
	syncErr := atomicfile.SyncDir(filepath.Dir(path))
	return errors.Join(mkdirErr, syncErr)
}

// writeVerified durably writes a new file with mode 0600, reads it back, and checks the result with verify and against
// content. If reading or checking fails, it removes the file.
func writeVerified(path string, content []byte, verify func(read []byte) error) error {
	if err := secret.WriteNewFile(path, content, 0o600); err != nil {
		return err
	}
	if err := checkWritten(path, content, verify); err != nil {
		removeErr := os.Remove(path)
		return errors.Join(err, removeErr)
	}
	return nil
}

// checkWritten returns an error unless the file at path passes verify and equals content.
func checkWritten(path string, content []byte, verify func(read []byte) error) error {
	read, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if err := verify(read); err != nil || !bytes.Equal(read, content) {
		return fmt.Errorf("%s failed verification after writing, and must not be used: %w",
			path, errors.Join(err, keyblob.ErrMalformed))
	}
	return nil
}

// fileRetryTimeout limits how long a request to fetch or record a file is retried.
const fileRetryTimeout = 20 * time.Second

// localCeremony is an unfinished ceremony, as reported by the local node: the one whose Unix socket the session uses.
type localCeremony struct {
	api.Ceremony
	request     *fsm.CeremonyRequest
	localNodeID string
}

func (c *localCeremony) isLocal(id dkek.NodeID) bool { return id.String() == c.localNodeID }

// checkReady returns an error unless the local node takes part and the operators have approved the ceremony.
// ceremonyName names the ceremony in messages, and uninvolvedMessage is the error's text if takesPart is false.
func (c *localCeremony) checkReady(ceremonyName string, takesPart bool, uninvolvedMessage string) error {
	if !takesPart {
		return cause.NodeNotInCeremony.Wrap(errors.New(uninvolvedMessage), c.ID)
	}
	if c.State == api.CeremonyOpen { // still collecting approvals
		return cause.ApprovalsMissing.Wrap(fmt.Errorf("the %s is not approved yet", ceremonyName), len(c.Approvals),
			c.Needed, c.ID)
	}
	return nil
}

// findFileCeremony returns the unfinished ceremony of the given kind that writes or reads files. There is at most one.
// If there is none, it returns nil, nil.
func findFileCeremony(ctx context.Context, s *session.Session, kind fsm.CeremonyKind) (*localCeremony, error) {
	list, err := s.ListCeremonies(ctx, api.CeremonyListQuery{Open: true})
	if err != nil {
		return nil, err
	}
	for _, c := range list {
		if c.Kind != kind.String() || c.Outcome != "" {
			continue
		}
		// Fetch the details into c. Do also reports which node responded, and that is the local node.
		resp, err := s.Client.Do(ctx, api.CeremonyShow, api.CeremonyQuery{ID: c.ID}, &c)
		if err != nil {
			return nil, err
		}
		req, err := fsm.ParseCeremonyRequest(c.Open)
		if err != nil {
			return nil, err
		}
		if req.Kind != kind {
			return nil, fmt.Errorf("invalid response: the node lists ceremony %s as kind %s, but its kind is %s; "+
				"report this node to the operators", c.ID, kind, req.Kind)
		}
		// An escrow or export has no req.Plan, and always writes files. A ceremony that deals shares to nodes has
		// one, and reads files only if req.Files is set.
		if req.Plan == nil || len(req.Files) > 0 {
			return &localCeremony{Ceremony: c, request: req, localNodeID: resp.Node}, nil
		}
	}
	return nil, nil
}

// sendSecrets calls send with the concatenation of secrets, and then wipes that copy.
func sendSecrets[T any](
	ctx context.Context, send func(context.Context, []byte) (T, error), secrets ...*dkek.Secret,
) (T, error) {
	size := 0
	for _, s := range secrets {
		size += s.Len()
	}
	body := make([]byte, 0, size) // append must not reallocate, which would leave an unwiped copy
	defer secret.Wipe(body[:size])
	for _, s := range secrets {
		s.With(func(p []byte) { body = append(body, p...) })
	}
	return send(ctx, body)
}

// recordFile reports to the cluster that the file at path has been written. The request is idempotent, so it is retried
// even if its outcome is unknown. remedy tells the user what to do with a file that was not recorded.
func recordFile(ctx context.Context, s *session.Session, path string, req api.WrittenRequest, remedy string) (
	api.Ceremony, error,
) {
	notRecordedError := func(err error) error {
		hint := fmt.Sprintf("%s; if not, %s", hints.For(cause.FileMayBeUnrecorded, req.SHA256), remedy)
		// Use %v rather than %w, or the generic hint for an unknown outcome would replace this one.
		return hints.Wrap(hint, fmt.Errorf("wrote %s, but the cluster may not have recorded it: %v", path, err))
	}
	for start := time.Now(); ; {
		ceremony, err := s.Client.DKEKWritten(s.WithTrace(ctx), req)
		if err == nil {
			return ceremony, nil
		}
		apiErr, ok := errors.AsType[*api.Error](err)
		isPermanent := ok && apiErr.Code.Exit() != api.ExitRetry
		if isPermanent || time.Since(start) > fileRetryTimeout {
			return ceremony, notRecordedError(err)
		}
		if ctxErr := retry.Sleep(ctx, time.Second); ctxErr != nil {
			return ceremony, notRecordedError(err)
		}
	}
}
