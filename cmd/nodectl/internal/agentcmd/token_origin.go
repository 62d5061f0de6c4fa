package agentcmd

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// originWaitTimeout is how long after the start of a lookup programs still wait for its result.
	originWaitTimeout = 2 * time.Second
	// originLookupTimeout limits the lookup itself, which continues in the background.
	originLookupTimeout = time.Minute
)

// A tokenOrigin provides the cluster ID from which the PKCS #11 token's serial number is derived. Programs store that
// number, so a rebuilt cluster uses the ID of the cluster that it replaces. A cluster file cannot contain that ID,
// because released programs reject unknown fields, so it is requested from a node when it is first needed.
//
// tokenOrigin implements pkcs11.Origin.
type tokenOrigin struct {
	whoAmI func(context.Context) (api.Identity, error) // queries the current cluster
	prefix string                                      // the name prefix of the keys that the token shows

	mu        sync.Mutex
	fileID    string          // the ID in the current cluster file
	id        string          // the first cluster file's ID, until a node has responded
	confirmed bool            // id is final, unless fileID changes
	waitDone  <-chan struct{} // closed when programs stop waiting for the current lookup; nil if none is running
}

// setCluster records the ID in the cluster file. If it has changed, the origin is looked up again. The previous origin
// applies until then, because a rebuilt cluster has the same one.
func (o *tokenOrigin) setCluster(fileID string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if fileID != o.fileID {
		o.fileID, o.id, o.confirmed = fileID, cmp.Or(o.id, fileID), false
	}
}

// clusterID returns the origin's ID. As long as no node has responded, it falls back to the cluster file's ID, so that
// programs can start during an outage. That ID is correct unless the cluster was rebuilt.
func (o *tokenOrigin) clusterID() string {
	if waitDone := o.startLookup(); waitDone != nil {
		<-waitDone
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.id
}

// startLookup queries a node, unless the ID is confirmed or a lookup is running. It returns o.waitDone.
func (o *tokenOrigin) startLookup() <-chan struct{} {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.confirmed || o.waitDone != nil {
		return o.waitDone
	}
	waiting, stopWaiting := context.WithTimeout(context.Background(), originWaitTimeout)
	o.waitDone = waiting.Done()
	fileID := o.fileID
	go func() {
		defer stopWaiting()
		ctx, cancel := context.WithTimeout(context.Background(), originLookupTimeout)
		defer cancel()
		identity, err := o.whoAmI(ctx)
		o.mu.Lock()
		defer o.mu.Unlock()
		o.waitDone = nil
		// ClusterOrigin is set only in a rebuilt cluster, and is unknown until the rebuild has ended.
		o.id = cmp.Or(identity.ClusterOrigin, o.id)
		if err == nil && !identity.Rebuilding && fileID == o.fileID {
			o.id, o.confirmed = cmp.Or(identity.ClusterOrigin, fileID), true
		}
	}()
	return o.waitDone
}

func (o *tokenOrigin) Identity(context.Context) (cluster, prefix string, err error) {
	return o.clusterID(), o.prefix, nil
}

// Certificates returns none, because the agent's PKCS #11 server reads them from the --certificates directory.
func (*tokenOrigin) Certificates(context.Context) ([][]byte, error) { return nil, nil }
