package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keycustodian/keycustodian/node/etcdraft"
)

// ServeHTTP receives the peers' Raft messages at /raft. At any other path, it adds the request body to the notary's
// replicated register of texts, and responds with the new entry's number and signature.
func (n *notary) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if err := n.handleRequest(w, r); err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
	}
}

func (n *notary) handleRequest(w http.ResponseWriter, r *http.Request) error {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return err
	}
	if r.URL.Path == "/raft" {
		var message raftpb.Message
		if err := message.Unmarshal(body); err != nil {
			return err
		}
		return n.log.Step(r.Context(), message)
	}
	number, signature, err := n.registerText(r.Context(), body)
	if err != nil {
		return err
	}
	fmt.Fprintf(w, "%d %x\n", number, signature)
	return nil
}

// peerClient sends Raft messages to the other processes.
type peerClient struct {
	client *http.Client
	urls   map[uint64]string // by Raft ID, which starts at 1
}

func newPeerClient(c config) peerClient {
	dial := func(ctx context.Context, _, address string) (net.Conn, error) { return c.network.Dial(ctx, address) }
	client := peerClient{&http.Client{Transport: &http.Transport{DialContext: dial}, Timeout: 2 * time.Second},
		map[uint64]string{}}
	for i, p := range c.peers {
		client.urls[uint64(i+1)] = "http://" + net.JoinHostPort(p.address, raftPort) + "/raft"
	}
	return client
}

// send sends messages in the background, in no particular order. Raft tolerates lost and reordered messages.
func (c peerClient) send(ctx context.Context, log *etcdraft.Log, messages []raftpb.Message) {
	for _, m := range messages {
		go func() {
			status := raft.SnapshotFinish
			if err := c.post(ctx, m); err != nil {
				log.ReportUnreachable(m.To)
				status = raft.SnapshotFailure
			}
			if m.Type == raftpb.MsgSnap {
				log.ReportSnapshot(m.To, status)
			}
		}()
	}
}

func (c peerClient) post(ctx context.Context, m raftpb.Message) error {
	content, err := m.Marshal()
	if err != nil {
		return err
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, c.urls[m.To], bytes.NewReader(content))
	if err != nil {
		return err
	}
	response, err := c.client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", request.URL, response.Status)
	}
	return nil
}
