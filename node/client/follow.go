package client

import (
	"context"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
)

// pinRotatedKey reports whether a server's key follows from a pinned one, and then pins it too. It asks
// the server itself, without showing the client's own key: the signatures prove the answer.
func (c *Client) pinRotatedKey(ctx context.Context, d *dialer, address string, shown Fingerprint) bool {
	cluster, err := hex.DecodeString(c.cluster)
	if err != nil || len(cluster) != 16 {
		return false // a step could be of any cluster
	}
	anonymous := &dialer{connect: d.connect, pinned: func(f Fingerprint) bool { return f == shown }}
	transport := &http.Transport{DisableKeepAlives: true, DialTLSContext: func(ctx context.Context, _, address string) (net.Conn, error) {
		name, _, _ := net.SplitHostPort(address)
		return anonymous.dialTLS(ctx, address, name)
	}}
	req, err := http.NewRequestWithContext(untraced{ctx}, http.MethodGet, "https://"+address+c.routes[api.ClusterSuccessions].Path, nil)
	if err != nil {
		return false
	}
	resp, err := (&http.Client{Transport: transport, CheckRedirect: refuseRedirect}).Do(req)
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	var rotations api.Successions
	if resp.StatusCode != http.StatusOK || json.NewDecoder(io.LimitReader(resp.Body, maxResponseBytes)).Decode(&rotations) != nil {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if !hasRotationChain(c.pins, cluster, rotations.Steps, shown) {
		return false
	}
	pins := map[Fingerprint]bool{shown: true}
	for f := range c.pins {
		pins[f] = true
	}
	c.pins = pins
	return true
}

// FollowKeys returns the known members, each with the key that it has in claimed if its known key proves
// that one by the signatures of its rotations. All other members are returned as they are, also if
// no node answers.
func (c *Client) FollowKeys(ctx context.Context, known, claimed []api.Endpoint) []api.Endpoint {
	followed := slices.Clone(known)
	cluster, err := hex.DecodeString(c.cluster)
	if err != nil || len(cluster) != 16 {
		return followed
	}
	var rotations *api.Successions
	for i, m := range known {
		at := slices.IndexFunc(claimed, func(other api.Endpoint) bool { return other.ID == m.ID })
		if at < 0 || claimed[at].Fingerprint == m.Fingerprint {
			continue
		}
		if rotations == nil {
			rotations = new(api.Successions)
			if _, err := c.doUntraced(ctx, api.ClusterSuccessions, nil, rotations); err != nil {
				return followed
			}
		}
		from, errFrom := ParseFingerprint(m.Fingerprint)
		to, errTo := ParseFingerprint(claimed[at].Fingerprint)
		own := slices.DeleteFunc(slices.Clone(rotations.Steps), func(s api.Succession) bool { return s.Node != m.ID })
		if errFrom == nil && errTo == nil && hasRotationChain(map[Fingerprint]bool{from: true}, cluster, own, to) {
			followed[i].Fingerprint = claimed[at].Fingerprint
		}
	}
	return followed
}

// untraced hides the trace of the request for which a connection is being made. Otherwise the
// connection of another request would count as its own, and a change that was never sent as one
// that may have been made.
type untraced struct{ context.Context }

func (u untraced) Value(key any) any {
	value := u.Context.Value(key)
	if _, trace := value.(*httptrace.ClientTrace); trace {
		return nil
	}
	return value
}

// hasRotationChain reports whether an unbroken chain of steps of one node goes from a pinned key to another
// key. It goes back from that key, so that it checks few signatures of an answer that is long.
func hasRotationChain(pins map[Fingerprint]bool, cluster []byte, steps []api.Succession, to Fingerprint) bool {
	node := ""
	for i := len(steps) - 1; i >= 0; i-- {
		s := steps[i]
		if sha256.Sum256(s.New) != to || node != "" && s.Node != node {
			continue
		}
		if !isSignedRotation(cluster, s) {
			return false
		}
		node, to = s.Node, sha256.Sum256(s.Old)
		if pins[to] {
			return true
		}
	}
	return false
}

// isSignedRotation checks the former key's signature over the RotateStatement, whose deterministic CBOR
// is a map of four byte strings: cluster, node, fingerprint of the former key, new key.
func isSignedRotation(cluster []byte, s api.Succession) bool {
	node, err := hex.DecodeString(s.Node)
	if err != nil || len(node) != 16 || len(s.New) < 24 || len(s.New) > 255 {
		return false
	}
	old := sha256.Sum256(s.Old)
	message := append([]byte("keycustodian v1 rotate\x00"), 0xa4, 1, 0x50)
	message = append(append(message, cluster...), 2, 0x50)
	message = append(append(message, node...), 3, 0x58, 32)
	message = append(append(message, old[:]...), 4, 0x58, byte(len(s.New)))
	message = append(message, s.New...)
	public, err := x509.ParsePKIXPublicKey(s.Old)
	if err != nil {
		return false
	}
	switch key := public.(type) {
	case ed25519.PublicKey:
		return ed25519.Verify(key, message, s.Signature)
	case *ecdsa.PublicKey:
		digest := sha256.Sum256(message)
		return ecdsa.VerifyASN1(key, digest[:], s.Signature)
	}
	return false
}
