package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/hashicorp/raft"
)

// restoreTime is how long a restored backup may take to reach a majority.
const restoreTime = time.Minute

// backupHead is the first line of a backup.
type backupHead struct {
	raft.SnapshotMeta
	Cluster [16]byte `json:",omitzero"` // of the custodians
}

var errOtherCluster = errors.New("the backup is of another cluster of custodians, and this one could not start with it")

// backup writes a snapshot of the database, with what Raft knows about it in the first line. It
// has the custodians' state too, and holds ciphertext, as the log does.
func (d *database) backup(w io.Writer) error {
	if err := d.log.current(); err != nil {
		return err
	}
	snapshot := d.log.raft.Snapshot()
	if err := snapshot.Error(); err != nil {
		return err
	}
	meta, content, err := snapshot.Open()
	if err != nil {
		return err
	}
	defer content.Close()
	if err := json.NewEncoder(w).Encode(backupHead{*meta, d.cluster()}); err != nil {
		return err
	}
	_, err = io.Copy(w, content)
	return err
}

// restore replaces the database, at all processes, by a backup.
func (d *database) restore(ctx context.Context, backup io.Reader) error {
	content := bufio.NewReader(backup)
	first, err := content.ReadSlice('\n')
	var head backupHead
	if err == nil {
		err = json.Unmarshal(first, &head)
	}
	if err != nil {
		return fmt.Errorf("this is no backup: %w", err)
	}
	if own, none := d.cluster(), [16]byte{}; own != none && head.Cluster != none && head.Cluster != own {
		return errOtherCluster
	}
	if err := d.log.raft.Restore(&head.SnapshotMeta, content, restoreTime); err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.catchUp(ctx)
}

// catchUp tells the sealer if the rows were replaced: by a backup that was restored here, or by a
// snapshot that another leader sent. They may lack data keys that this process made, and under
// which it goes on sealing. The caller holds mu.
func (d *database) catchUp(ctx context.Context) error {
	now := d.rows.restores.Load()
	if now == d.restores {
		return nil
	}
	if err := d.seal.Restored(ctx); err != nil {
		return err
	}
	d.restores = now
	return nil
}
