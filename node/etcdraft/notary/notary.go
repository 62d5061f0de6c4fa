package main

import (
	"bytes"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"encoding/gob"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/etcdraft"
)

// notary is one process of a replicated register, which numbers and signs the texts that clients submit.
//
// Each process embeds a keycustodian node, its custodian, which provides the signing key. The custodians share the
// notary's Raft log. The replicated state therefore has two parts: the texts, and the custodians' state machine,
// which is called the replica.
type notary struct {
	log        *etcdraft.Log
	storage    *storage
	peers      peerClient
	server     *http.Server
	custodian  *node.Node
	stop       context.CancelFunc
	goroutines sync.WaitGroup
	failed     chan error // receives the error that stopped run

	replica *node.Replica
	members *raftpb.ConfState // nil if unchanged since the snapshot that was last restored
	texts   []string          // owned by the Raft loop
	waiting sync.Map          // maps the ID of a proposed text to a channel that receives its number
}

// The first byte of a log entry specifies its type.
const (
	custodyEntry = 'c' // followed by the custodians' data, which is either public or encrypted
	textEntry    = 't' // followed by a random ID of idSize bytes, and the text
)

const idSize = 16

// entriesPerSnapshot is the number of entries from one snapshot to the next.
const entriesPerSnapshot = 100

// tagCustodyEntry adds the type byte to an entry that the custodian proposes.
func tagCustodyEntry(entry []byte) []byte { return append([]byte{custodyEntry}, entry...) }

// start starts the Raft loop and the HTTP server.
func (n *notary) start(listener net.Listener) {
	ctx, stop := context.WithCancel(context.Background())
	n.stop = stop
	n.goroutines.Go(func() {
		if err := n.run(ctx); err != nil {
			n.failed <- err
		}
	})
	n.server = &http.Server{Handler: n}
	n.goroutines.Go(func() { n.server.Serve(listener) })
}

// close stops the custodian before the Raft loop, so that the custodian's last requests can complete.
func (n *notary) close() error {
	custodianErr := n.custodian.Close(context.Background())
	n.stop()
	serverErr := n.server.Close()
	n.goroutines.Wait()
	n.peers.client.CloseIdleConnections()
	return errors.Join(custodianErr, serverErr)
}

// run is the Raft loop. It returns when ctx is cancelled, or after a fatal error.
func (n *notary) run(ctx context.Context) error {
	defer n.log.Stop()
	ticker := time.NewTicker(100 * time.Millisecond)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
			n.log.Tick()
		case ready := <-n.log.Ready():
			n.log.Observe(ready)
			if err := n.storage.save(ready); err != nil {
				return err
			}
			n.peers.send(ctx, n.log, ready.Messages)
			if err := n.restore(ready.Snapshot); err != nil {
				return err
			}
			for _, entry := range ready.CommittedEntries {
				if err := n.apply(entry); err != nil {
					return err
				}
			}
			n.log.Advance()
		}
	}
}

// apply applies a committed entry, reports it to the Log, and takes a snapshot if one is due.
func (n *notary) apply(entry raftpb.Entry) error {
	var replicaEntry []byte // nil unless the entry belongs to the custodians
	var result any
	switch {
	case entry.Type == raftpb.EntryConfChange:
		var change raftpb.ConfChange
		if err := change.Unmarshal(entry.Data); err != nil {
			return err
		}
		n.members = n.log.ApplyConfChange(change)
	case len(entry.Data) == 0: // a new leader appends an empty entry
	case entry.Data[0] == custodyEntry:
		replicaEntry = entry.Data[1:]
		result = n.replica.Apply(entry.Index, replicaEntry)
	case entry.Data[0] == textEntry:
		id, text := entry.Data[1:1+idSize], entry.Data[1+idSize:]
		n.texts = append(n.texts, string(text))
		if applied, ok := n.waiting.LoadAndDelete(string(id)); ok { // this process proposed the text
			applied.(chan int) <- len(n.texts)
		}
	}
	n.log.Applied(entry.Index, replicaEntry, result)
	if entry.Index%entriesPerSnapshot == 0 {
		return n.snapshot(entry.Index)
	}
	return nil
}

// snapshot creates a snapshot of the texts followed by the custodians' state, and compacts the log.
func (n *notary) snapshot(index uint64) error {
	var content bytes.Buffer
	if err := gob.NewEncoder(&content).Encode(n.texts); err != nil {
		return err
	}
	if _, err := n.replica.Snapshot().WriteTo(&content); err != nil {
		return err
	}
	if _, err := n.storage.CreateSnapshot(index, n.members, content.Bytes()); err != nil {
		return err
	}
	return n.storage.Compact(index)
}

// restore replaces the replicated state with the content of snapshot. It ignores an empty snapshot.
func (n *notary) restore(snapshot raftpb.Snapshot) error {
	if raft.IsEmptySnap(snapshot) {
		return nil
	}
	// gob does not read ahead in an io.ByteReader, so the replica can continue reading where the texts end.
	content := bytes.NewReader(snapshot.Data)
	n.texts, n.members = nil, nil
	if err := gob.NewDecoder(content).Decode(&n.texts); err != nil {
		return err
	}
	return n.replica.Restore(content)
}

// registerText adds a text to the register, and signs its number and hash. It works on followers as well as on the
// leader. After an error, the text may have been registered, or may still be.
func (n *notary) registerText(ctx context.Context, text []byte) (number int, signature []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	id, applied := make([]byte, idSize), make(chan int, 1)
	rand.Read(id)
	n.waiting.Store(string(id), applied)
	defer n.waiting.Delete(string(id))
	if err := n.log.Propose(ctx, append(append([]byte{textEntry}, id...), text...)); err != nil {
		return 0, nil, err
	}
	select {
	case number = <-applied:
	case <-ctx.Done():
		return 0, nil, ctx.Err()
	}
	key, err := n.custodian.Key(ctx, "notary")
	if err != nil {
		return 0, nil, err
	}
	signature, err = key.WithContext(ctx).Sign(nil, digest(number, text), crypto.SHA256)
	return number, signature, err
}

func digest(number int, text []byte) []byte {
	sum := sha256.Sum256(fmt.Appendf(nil, "%d %x", number, sha256.Sum256(text)))
	return sum[:]
}
