package proctest

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"math/big"
	"net"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/transport"
)

// certificate returns a self-signed certificate for a key, which is all that TLS needs here.
func certificate(key ed25519.PrivateKey) (tls.Certificate, error) {
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, err
}

// DialPeer connects to a node with a key, or without one if it is nil, and asks for a protocol of
// members. It returns the first byte that the node sends: 1 for a member, 2 for a former one.
// An error is a refusal, in the handshake or after it.
func DialPeer(ctx context.Context, address, protocol string, key ed25519.PrivateKey) (*tls.Conn, byte, error) {
	settings := &tls.Config{MinVersion: tls.VersionTLS13, NextProtos: []string{protocol}, InsecureSkipVerify: true}
	if key != nil {
		own, err := certificate(key)
		if err != nil {
			return nil, 0, err
		}
		settings.Certificates = []tls.Certificate{own}
	}
	dialer := &tls.Dialer{NetDialer: &net.Dialer{Timeout: SettleTime}, Config: settings}
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, 0, err
	}
	conn.SetDeadline(time.Now().Add(SettleTime))
	var first [1]byte
	if _, err := io.ReadFull(conn, first[:]); err != nil {
		conn.Close()
		return nil, 0, fmt.Errorf("no greeting: %w", err)
	}
	return conn.(*tls.Conn), first[0], nil
}

// Impostor has a node's key, and can send the other nodes anything. It keeps no state and no
// rules.
type Impostor struct {
	T       testing.TB
	ID      dkek.NodeID
	Key     ed25519.PrivateKey
	Server  *transport.Server
	members memberDirectory
}

// memberDirectory are the members that an impostor calls, by address. No member calls the
// impostor.
type memberDirectory map[string]transport.Fingerprint

func (memberDirectory) IsMember(transport.Fingerprint) bool  { return true }
func (memberDirectory) IsClient(transport.Fingerprint) bool  { return false }
func (memberDirectory) WasMember(transport.Fingerprint) bool { return false }

func (a memberDirectory) MemberAt(addr string) (transport.Fingerprint, bool) {
	f, ok := a[addr]
	return f, ok
}

// Impersonate returns an impostor with a node's key, at another address.
func (p *Cluster) Impersonate(n *Node, listen string) *Impostor {
	p.T.Helper()
	i := &Impostor{T: p.T, members: memberDirectory{}}
	i.ID, i.Key = n.NodeKey()
	for _, other := range p.Nodes {
		_, key := other.NodeKey()
		f, err := transport.FingerprintOf(key.Public())
		if err != nil {
			p.T.Fatal(err)
		}
		i.members[other.Addr] = f
	}
	own, err := transport.NewIdentity(i.Key)
	if err == nil {
		i.Server, err = transport.Listen(transport.Config{Identity: own, Listen: listen, Directory: i.members})
	}
	if err != nil {
		p.T.Fatal(err)
	}
	p.T.Cleanup(func() { i.Server.Close() })
	return i
}

// Call sends a request to a node as a member. A request is a struct with the fields in
// the DESIGN.md that docs/format.md names for the call.
func (i *Impostor) Call(ctx context.Context, to *Node, method string, request, answer any) error {
	mode, err := cbor.CoreDetEncOptions().EncMode()
	if err != nil {
		return err
	}
	body, err := mode.Marshal(request)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, SettleTime)
	defer cancel()
	body, err = i.Server.Peers().Call(ctx, transport.Peer{Fingerprint: i.members[to.Addr], Addr: to.Addr}, method, body)
	if err != nil {
		return err
	}
	return cbor.Unmarshal(body, answer)
}

// Propose proposes a command in an operator's name, as a member that passes the command on. It
// asks one node after the other until the leader has answered, and returns a refusal.
func (i *Impostor) Propose(nodes []*Node, who dkek.Fingerprint, body fsm.Body) (refusal error) {
	i.T.Helper()
	command := fsm.Command{Header: fsm.Header{Actor: fsm.Actor{Who: who, Node: i.ID}}, Body: body}
	rand.Read(command.Request[:])
	encoded, err := fsm.Encode(command)
	if err != nil {
		i.T.Fatal(err)
	}
	request := struct {
		Command []byte `cbor:"1,keyasint"`
	}{encoded}
	Eventually(i.T, "a leader takes the command", func(ctx context.Context) error {
		var tries []error
		for _, n := range nodes {
			var answer struct {
				Err *fsm.Error `cbor:"2,keyasint,omitempty"`
			}
			err := i.Call(ctx, n, "log.propose", request, &answer)
			var remoteErr *transport.RemoteError
			switch {
			case err == nil && answer.Err != nil:
				refusal = answer.Err
				return nil
			case err == nil:
				return nil
			case errors.As(err, &remoteErr) && slices.Contains(fsm.Codes(), fsm.Code(remoteErr.Code)):
				refusal = &fsm.Error{Code: fsm.Code(remoteErr.Code), Message: remoteErr.Message}
				return nil
			}
			tries = append(tries, fmt.Errorf("%s: %w", n.Name, err))
		}
		return errors.Join(tries...)
	})
	return refusal
}

// MemberProtocols are the protocols that only members may speak.
var MemberProtocols = []string{"kc-raft/1", "kc-peer/1", "kc-quick/1", "kc-gossip/1"}

// CheckRefused checks that a node refuses somebody.
func CheckRefused(t testing.TB, n *Node, protocol, who string, key ed25519.PrivateKey) {
	t.Helper()
	conn, first, err := DialPeer(t.Context(), n.Addr, protocol, key)
	if err == nil {
		conn.Close()
		t.Errorf("%s speaks %s at %s, which says %d", who, protocol, n.Name, first)
		return
	}
	if !IsRefusal(err) {
		t.Errorf("%s asks for %s at %s and is not refused: %v", who, protocol, n.Name, err)
	}
}

// IsRefusal reports whether err is a node's refusal: a TLS alert, or the end of the connection.
// The end arrives before the alert if the node has not read everything that it was sent. A node
// that cannot be reached, or is silent, has not refused anybody.
func IsRefusal(err error) bool {
	var opErr *net.OpError
	return errors.As(err, &opErr) && opErr.Op == "remote error" ||
		errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET)
}

func (i *Impostor) Fingerprint() dkek.Fingerprint { return dkek.Fingerprint(i.Server.Fingerprint()) }

// StubMethod makes the impostor answer a method of the nodes' protocol, and counts the requests.
func (i *Impostor) StubMethod(method string, answer any, asked *atomic.Int64) {
	i.T.Helper()
	mode, err := cbor.CoreDetEncOptions().EncMode()
	if err != nil {
		i.T.Fatal(err)
	}
	body, err := mode.Marshal(answer)
	if err != nil {
		i.T.Fatal(err)
	}
	if err := i.Server.Peers().Handle(method, func(context.Context, transport.Fingerprint, []byte) ([]byte, error) {
		asked.Add(1)
		return body, nil
	}); err != nil {
		i.T.Fatal(err)
	}
}
