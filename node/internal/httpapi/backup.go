package httpapi

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/backup"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// backupWriteTimeout is how long a caller may take for one piece of a backup. The whole has no
// limit.
const backupWriteTimeout = 30 * time.Second

// serveBackup sends a backup of the newest state, which needs a majority: a minority's state
// could lack what was acknowledged long ago.
func serveBackup(ctx context.Context, w http.ResponseWriter, r *request) error {
	if err := r.rejectQuery(); err != nil {
		return err
	}
	view, err := r.viewForBackup(ctx)
	if err != nil {
		return err
	}
	endFetch, err := r.beginFetch(ctx, view)
	if err != nil {
		return err
	}
	defer endFetch()
	r.server.heads(w, 0)
	w.Header().Set("Content-Type", api.TypeBackup)
	out := &deadlineWriter{w: w, control: http.NewResponseController(w), headOnly: r.http.Method == http.MethodHead}
	switch err = r.server.parts.Backups.Send(out, view, r.http.Header.Get(api.HeaderWillConfirm) != ""); {
	case err == nil || out.started && out.headOnly:
		return nil
	case errors.Is(err, backup.ErrKeyRotating):
		return &api.Error{Code: api.CodeUnavailable, Message: err.Error(), Hint: "try again in a moment, or ask another node"}
	case !out.started:
		return fmt.Errorf("node: %w", err)
	}
	r.node.Logger().Warn("a backup was cut off", "to", r.caller.Name, "reason", err)
	panic(http.ErrAbortHandler) // so that the caller sees that it is not whole
}

func confirmBackup(_ context.Context, r *request, q *api.BackupConfirmRequest) (api.Ack, error) {
	remoteCaller := r.caller.Name
	if r.caller.Role == api.Socket {
		remoteCaller = ""
	}
	if !r.server.parts.Backups.Confirm(q.Index, q.At, remoteCaller) {
		return api.Ack{}, &api.Error{Code: api.CodeNotFound, Message: "this node awaits no confirmation of that backup",
			Hint: "ask the node that sent it; if that has restarted since, make another backup"}
	}
	return api.Ack{}, nil
}

// checkBackup compares the caller's backup with the newest state, which needs a majority.
func checkBackup(ctx context.Context, r *request, q *api.BackupCheckRequest) (api.BackupCheck, error) {
	digest, err := hex.DecodeString(q.Digest)
	if err != nil || len(digest) != len(dkek.Hash{}) {
		return api.BackupCheck{}, &api.Error{Code: api.CodeBadRequest, Message: "digest must be 64 hexadecimal digits"}
	}
	view, err := r.viewForBackup(ctx)
	if err != nil {
		return api.BackupCheck{}, err
	}
	return api.BackupCheck{Behind: r.server.parts.Backups.IsCopyStale(ctx, view, dkek.Hash(digest))}, nil
}

// backupWarnings warns if the newest backup is outdated, and of scheduled backups that fail.
func (s *Server) backupWarnings(w *warnings, view *fsm.View, newest *api.Backup) {
	w.add(api.TopicBackup, newest != nil && newest.Unconfirmed, "the newest backup may not exist: its caller has not confirmed that it stored the file, "+
		"and nodectl up to 0.3.0 stores none at this command version. Make one with this release: nodectl cluster backup")
	if newest != nil && len(newest.Lacks) > 0 {
		w.add(api.TopicBackup, true, "make a backup now (nodectl cluster backup): the newest one, of %s, cannot be restored at members that joined later: %s",
			newest.At.Format(time.RFC3339), strings.Join(newest.Lacks, ", "))
	}
	if newest != nil && len(newest.Before) > 0 {
		w.add(api.TopicBackup, true, "make a backup now (nodectl cluster backup): the newest one, of %s, is from before %s",
			newest.At.Format(time.RFC3339), strings.Join(newest.Before, ", and before "))
	}
	for _, m := range local.SortedMembers(view) {
		failure := s.parts.Backups.LastError(m.ID)
		if failure != "" {
			w.addCause(api.TopicBackup, api.CauseBackupFails,
				"%s writes no scheduled backups, and tries again each minute: %s", m.Name, failure)
		}
	}
}

// deadlineWriter limits the time for each piece, but not for the whole.
type deadlineWriter struct {
	w       http.ResponseWriter
	control *http.ResponseController
	started bool
	// headOnly makes the first piece fail. Package http would discard the backup, which would then count as the newest one.
	headOnly bool
}

func (p *deadlineWriter) Write(content []byte) (int, error) {
	if p.started = true; p.headOnly {
		return 0, http.ErrBodyNotAllowed
	}
	// If the connection takes no deadline, the server's own applies.
	_ = p.control.SetWriteDeadline(time.Now().Add(backupWriteTimeout))
	return p.w.Write(content)
}
