package clustercmd

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"reflect"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

const (
	// downloadTimeout aborts a download from a node that is alive but never finishes. The client itself gives up on a
	// dead node within seconds.
	downloadTimeout = time.Hour
	// warningInterval is the minimum time between two warnings about failed polls.
	warningInterval = time.Minute
)

// registerHint is the advice for a key that the cluster does not permit to fetch backups.
const registerHint = "the key must belong to an unexpired client with the role fetcher; to add it, an operator runs " +
	"nodectl client add --name NAME --public FILE.pub --role fetcher"

func isForbidden(err error) bool { return errors.Is(err, &api.Error{Code: api.CodeForbidden}) }

// A fetcher downloads backups into a directory, and confirms each one, so that the cluster records it as stored. It is
// not safe for concurrent use.
type fetcher struct {
	dir         *backupDirectory
	clusterPath string
	key         crypto.Signer
	addresses   []string                                        // nil selects those in the cluster file
	dial        func(context.Context, string) (net.Conn, error) // nil selects TCP

	file   *client.ClusterFile // the most recently loaded cluster file
	client *client.Client      // tracks membership changes, and saves them in the cluster file
}

// run polls until ctx is done. It retries after a failure, since the cause can be repaired while it runs. It returns an
// error only if the directory's marker has disappeared: a sandboxed service must restart to write to a new mount.
func (f *fetcher) run(ctx context.Context) error {
	f.dir.log.Info("fetching backups", "cluster", f.file.Cluster.ID, "dir", f.dir.path)
	var lastWarning time.Time
	for ctx.Err() == nil {
		delay, pollErr := f.poll(ctx)
		if err := f.dir.checkMarker(); err != nil {
			return err
		}
		refreshErr := f.client.Pins().Warning // from the client's last refresh of the member list
		err := errors.Join(pollErr, refreshErr)
		if err != nil && ctx.Err() == nil && time.Since(lastWarning) >= warningInterval {
			attrs := []any{"error", err}
			if isForbidden(err) {
				attrs = append(attrs, "hint", registerHint)
			}
			f.dir.log.Warn("poll failed, will retry", attrs...)
			lastWarning = time.Now()
		}
		// Poll the members in turn, so that a single stale or malicious one cannot hide changes. The list starts with
		// the address that is currently in use.
		if addresses := f.client.Addresses(); len(addresses) > 1 {
			f.client.Prefer(addresses[1])
		}
		select {
		case <-ctx.Done():
		case <-time.After(max(delay, backuppolicy.PollInterval)):
		}
	}
	return nil
}

// reloadClusterFile replaces the client if the cluster file has changed, as it does after a restore.
func (f *fetcher) reloadClusterFile() error {
	file, err := client.ReadClusterFile(f.clusterPath)
	if err != nil || reflect.DeepEqual(file, f.file) {
		return err
	}
	if file.HasOperator(f.key) {
		return hints.Wrap(
			"create a key with nodectl client new, and add it with nodectl client add --role fetcher",
			errors.New("this command runs unattended, and does not accept an operator's key"))
	}

	config := file.Config(f.key)
	config.File, config.Dial = f.clusterPath, f.dial
	if f.addresses != nil {
		config.Addresses = f.addresses
	}
	next, err := client.New(config)
	if err != nil {
		return err
	}
	f.close()
	f.file, f.client = file, next
	return nil
}

func (f *fetcher) close() {
	if f.client != nil {
		f.client.Close()
	}
}

// trustedClusterFile returns a copy of the cluster file that lists all the members whose keys the client now accepts.
// These include unconfirmed members, which too few other members have reported so far.
func (f *fetcher) trustedClusterFile() client.ClusterFile {
	file, pins := *f.file, f.client.Pins()
	file.Cluster = pins.Cluster
	file.Cluster.Members = append(pins.Confirmed(), pins.Unconfirmed...)
	return file
}

// poll downloads, stores and confirms a backup, unless the directory is up to date. If it has stored one, delay is
// the minimum time until the next.
func (f *fetcher) poll(ctx context.Context) (delay time.Duration, _ error) {
	if err := f.reloadClusterFile(); err != nil {
		return 0, err
	}
	if err := f.dir.scanAndPrune(ctx, f.trustedClusterFile()); err != nil {
		return 0, err
	}
	// The comparison also runs if nothing is downloaded. It comes last, so that it does not delay a download.
	defer func() { f.dir.logMissingKeys(ctx, f.trustedClusterFile()) }()

	// Between scheduled backups, download only if the state has changed. A backup is always due if the history is
	// empty, so f.dir.newest is not nil here.
	if !f.dir.retention.IsDue(f.dir.history, time.Now()) {
		check, err := f.client.ClusterBackupCheck(ctx, api.BackupCheckRequest{Digest: f.dir.newest.digest.String()})
		if err != nil || !check.Behind {
			return 0, err
		}
	}

	b, err := f.download(ctx)
	if err != nil {
		return 0, err
	}
	scanErr := f.dir.scanAndPrune(ctx, f.trustedClusterFile())
	f.dir.logMissingKeys(ctx, f.trustedClusterFile()) // the confirmation includes the result
	confirmErr := f.confirm(ctx, b)
	return backuppolicy.Delay(b.State), errors.Join(confirmErr, scanErr)
}

// confirm reports that b is stored, and whether an older file has key versions that b is missing. The request goes to
// the node that sent the backup, because the client prefers the node that responded last. If the confirmation is lost,
// the next check reports that the directory is behind.
func (f *fetcher) confirm(ctx context.Context, b *fsm.BackupSummary) error {
	q := api.BackupConfirmRequest{Index: b.Index, At: time.UnixMilli(b.Time).UTC()}
	q.HasMissingKeys = len(f.dir.keyCheck.findings) > 0 || f.dir.pruner.Missing != ""
	if b.State.CommandVersion() >= backuppolicy.MissingKeysSince {
		q.MissingKeys = f.dir.pruner.Missing
	}
	_, err := f.client.ClusterBackupConfirm(ctx, q)
	return err
}

// download tries the nodes in turn until the directory accepts a backup. [client.WithBackupConfirmation] requests that
// the node record the backup as taken only once poll has confirmed it.
func (f *fetcher) download(ctx context.Context) (b *fsm.BackupSummary, _ error) {
	ctx, cancel := context.WithTimeout(client.WithBackupConfirmation(ctx), downloadTimeout)
	defer cancel()
	var diskErr, rollbackErr error
	err := f.client.ClusterBackup(ctx, func(body io.Reader) (err error) {
		b, err = f.dir.verifyAndStore(ctx, body, f.trustedClusterFile())
		if errors.As(err, new(*fs.PathError)) {
			// The local disk failed. Returning the error would make the client try the next node in vain.
			diskErr = err
			return nil
		}
		if err != nil {
			f.dir.log.Warn("download discarded; the stored backups are unaffected", "error", err)
		}
		if errors.Is(err, errOlderState) {
			rollbackErr = err
		}
		return err
	})
	if diskErr != nil {
		return nil, fmt.Errorf("cannot store the backup: %w", diskErr)
	}
	if err != nil && rollbackErr != nil {
		return nil, rollbackErr // err would claim that no node responded
	}
	return b, err
}
