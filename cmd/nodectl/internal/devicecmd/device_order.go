package devicecmd

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/trust"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// orderLifetime is how long an operator's signed request about a device is valid. It allows for
// clocks that differ between this machine and the node.
const orderLifetime = 15 * time.Minute

// device asks a node about its device before the caller signs a change to it. The cluster file
// says which node is meant, not the node that answers, except on a node's own socket.
func device(ctx context.Context, s *cli.Session, node string) (api.DeviceDetails, error) {
	var d api.DeviceDetails
	if s.Signer == nil {
		return d, s.Call(ctx, api.DeviceInfo, api.DeviceQuery{Node: node}, &d)
	}
	m, err := s.Member(ctx, node)
	if err != nil {
		return d, err
	}
	if err := s.Call(ctx, api.DeviceInfo, api.DeviceQuery{Node: m.ID}, &d); err != nil {
		return d, err
	}
	if d.Node != m.ID {
		return d, fmt.Errorf("the node was asked about the device of %s, and answered about another", m.Name)
	}
	return d, nil
}

// signOrder signs a change to a device with the caller's key. The node whose device it is checks
// the signature, and need not trust the node that passes the request on. A node's own socket
// needs no signature.
func signOrder(ctx context.Context, s *cli.Session, d api.DeviceDetails, statement fsm.DeviceStatement) (api.OperatorWord, error) {
	var order api.OperatorWord
	if s.Signer == nil {
		return order, nil
	}
	var err error
	if statement.Cluster, err = trust.ParseClusterID(s.File.Cluster.ID); err != nil {
		return order, err
	}
	if n, err := hex.Decode(statement.Node[:], []byte(d.Node)); err != nil || n != len(statement.Node) {
		return order, fmt.Errorf("node ID %.40q is not 32 hexadecimal digits", d.Node)
	}
	rand.Read(statement.Request[:])
	statement.Incarnation, statement.Expires = s.File.Cluster.Incarnation,
		orderStart(ctx, s).Add(orderLifetime).UnixMilli()
	statement.DeviceKind, statement.DeviceSerial = d.Kind, d.Serial
	if order.Statement, err = statement.Encode(); err != nil {
		return order, err
	}
	if order.Signature, err = trust.SignStatement(ctx, s.Signer, fsm.DomainDevice, order.Statement,
		s.App.Say); err != nil {
		return order, err
	}
	order.Operator, err = trust.SignerFingerprint(s.Signer)
	return order, err
}

// orderStart returns the time from which the validity of an operator's order about a device is
// counted. That is this machine's time, or the cluster's time if it is ahead by at most
// operator.DefaultClockSkew: the node that has the device goes by the later of its clock and the log's time.
func orderStart(ctx context.Context, s *cli.Session) time.Time {
	now := time.Now()
	var st api.Status
	if err := s.Wait(ctx, api.ClusterStatus, nil, &st); err != nil {
		return now
	}
	for _, t := range []time.Time{st.LogTime, st.Node.Time} {
		if t.After(now) && t.Sub(now) <= operator.DefaultClockSkew {
			now = t
		}
	}
	return now
}
