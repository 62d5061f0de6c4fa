package members

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/throttle"
)

// syncListedAddress keeps this node's address in the table of members up to date, for clients and
// for members of older versions. If no leader is known, as can happen while only older members
// run, it asks each member that it remembers to propose the change.
func (ms *Manager) syncListedAddress(ctx context.Context) {
	remembered := ms.Directory.StartupList.Load()
	said := throttle.Log{Every: time.Hour}
	ticker := time.NewTicker(reconcileInterval)
	defer ticker.Stop()
	for {
		view := ms.node.View()
		m, ok := view.Member(ms.node.ID())
		switch {
		case ok && m.Addr == ms.node.AdvertiseAddress():
			return
		case ok || remembered.hasMoved(ms.node.ID(), ms.node.AdvertiseAddress()):
			addr := uniqueAddress(addressOwners(view), ms.node.ID().String(), ms.node.AdvertiseAddress())
			if ok && addr == m.Addr {
				break // until the other member has said where it is
			}
			if err := ms.proposeAddress(ctx, addr, remembered); err != nil && ctx.Err() == nil && said.DueError(addr, err) {
				ms.node.Logger().Warn("members: the new address is not announced yet", "address", ms.node.AdvertiseAddress(), "reason", err)
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
	}
}

// addressOwners maps each address that the table of members does not take for another member
// to the node ID that it belongs to.
func addressOwners(view *fsm.View) map[string]string {
	listed := map[string]string{}
	if cluster, ok := view.Cluster(); ok && cluster.Version < fsm.AddressReuseSince {
		for r := range view.RemovedMembers() {
			listed[r.Addr] = r.ID.String()
		}
	}
	for m := range view.Members() {
		listed[m.Addr] = m.ID.String()
	}
	return listed
}

// uniqueAddress is how a member's address can be written now. The table of members and Raft's
// configuration have each address once, and keep it for its former owner until that one has
// said where it is: two members that exchange addresses would wait for each other for ever. So
// the address is written with zeros before the port until it is free, which leads to the same
// place.
func uniqueAddress(listed map[string]string, id, addr string) string {
	colon := strings.LastIndexByte(addr, ':') + 1
	for free := addr; ; free = free[:colon] + "0" + free[colon:] {
		if owner, taken := listed[free]; !taken || owner == id {
			return free
		}
	}
}

// hasMoved reports whether a member is remembered at another address.
func (l *MemberList) hasMoved(id dkek.NodeID, addr string) bool {
	if l == nil {
		return false
	}
	return slices.ContainsFunc(l.Members, func(m MemberIdentity) bool { return m.Node == id && m.Addr != addr })
}

// proposeAddress commits this node's new address, at the leader, or through the remembered members if
// no leader is known. The request is the same everywhere, so it takes effect once.
func (ms *Manager) proposeAddress(ctx context.Context, addr string, remembered *MemberList) error {
	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	command := fsm.Command{Header: fsm.Header{Request: local.NewRequestID(), Actor: ms.node.Actor()}, Body: &fsm.MemberAddress{Node: ms.node.ID(), Addr: addr}}
	if _, ok := ms.node.Leader(); ok || remembered == nil {
		_, err := ms.node.Propose(ctx, command)
		return err
	}
	encoded, err := fsm.Encode(command)
	if err != nil {
		return operr.Wrap(err, "propose")
	}
	errs := []error{replog.ErrNoLeader}
	for _, m := range remembered.Members {
		if m.Node == ms.node.ID() {
			continue
		}
		ask, stop := context.WithTimeout(ctx, ms.node.ScaleTimeout(2*time.Second))
		applied, err := PeerLogClient{ms.node, ms.Directory}.ForwardProposal(ask, replog.Peer{ID: m.Node.String(), Addr: m.Addr}, encoded)
		stop()
		if err == nil {
			_, err = ms.node.ResultOf(ctx, applied)
			return err
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}
