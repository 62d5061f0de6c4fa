package members

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file signs this node's [AddressStatement], and verifies the statements that an [addressExchange] receives.

// ensureOwnStatement signs a new statement of this node's address and offers it to the book. It does
// nothing if the latest statement already has the right address, cluster and key, and a sequence
// number greater than afterSequence.
//
// afterSequence is the sequence number of a statement that must be superseded, or 0 if there is none.
func (x *addressExchange) ensureOwnStatement(afterSequence uint64) error {
	key := x.node.CurrentKey()
	latest, ok := x.book.latestStatement(x.node.ID())
	if ok && latest.Sequence > afterSequence && x.isUpToDate(latest.Statement, key) {
		return nil
	}

	now := uint64(max(x.node.Now().UnixMilli(), 0))
	statement := AddressStatement{
		Cluster:  x.clusterID,
		Node:     x.node.ID(),
		Addr:     x.node.AdvertiseAddress(),
		Sequence: max(now, latest.Sequence+1, afterSequence+1),
	}
	signed, err := fsm.SignStatement(key.Signer, fsm.DomainAddress, &statement)
	if err != nil {
		return err
	}
	// The book rejects a new address while this node's entry is full of recently added ones. The result
	// can be ignored, because run calls this method again in its next round.
	x.book.acceptStatement(statement, &SignedAddress{signed, key.SPKI})
	return nil
}

// isUpToDate reports whether a statement of this node has the node's current address and cluster,
// and the given key.
func (x *addressExchange) isUpToDate(own *SignedAddress, key *local.NodeKey) bool {
	var statement AddressStatement
	if err := own.Signed.DecodeUnverified(&statement); err != nil {
		return false
	}
	return statement.Addr == x.node.AdvertiseAddress() &&
		statement.Cluster == x.clusterID &&
		slices.Equal(own.PublicKey, key.SPKI)
}

// mergeStatements adds the new and valid statements in list to the book, and has them passed on to
// the other members. sender is the key of the peer that sent the list. To bound the work that a peer
// can cause, the tail of an implausibly long list is ignored.
func (x *addressExchange) mergeStatements(list AddressList, sender dkek.Fingerprint) {
	changed := false
	for i := range min(len(list.Statements), maxAddressEntries) {
		merged := x.verifyAndMerge(&list.Statements[i], sender)
		changed = changed || merged
	}
	if changed {
		x.wakeUp()
	}
}

// verifyAndMerge offers a received statement to the book if it is new and was signed by the member that
// it names. It reports whether there may now be something new to pass on. sender is the key of the peer
// that sent the statement.
//
// A peer can also send back one of this node's own statements. Such a statement is never added to the
// book, but it may cause the node to sign a new one.
func (x *addressExchange) verifyAndMerge(received *SignedAddress, sender dkek.Fingerprint) bool {
	var statement AddressStatement
	if err := received.Signed.DecodeUnverified(&statement); err != nil {
		return false
	}
	if statement.Cluster != x.clusterID || fsm.ValidateAddress(statement.Addr) != nil {
		return false
	}
	// The book drops a removed member, so each copy of its statement would count as new, and cause another exchange.
	if _, removed := x.node.View().Removed(statement.Node); removed {
		return false
	}
	latest, _ := x.book.latestStatement(statement.Node)
	if statement.Sequence <= latest.Sequence {
		return false
	}

	signer := fsm.FingerprintOf(received.PublicKey)
	if statement.Node == x.node.ID() {
		return x.supersedeOwnStatement(received, signer)
	}

	member, ok := x.directory.MemberByID(statement.Node)
	if !ok {
		return false
	}
	// Normally the statement must be signed with member.Fingerprint, and anybody may relay it. If the member
	// has just rotated its node key, however, the directory can know both the old and the new key, and
	// member.Fingerprint is only one of them. A statement that is signed with the other key is accepted
	// only first-hand, from a peer that has connected with that same key.
	sendingMember, _ := x.directory.memberByFingerprint(sender)
	isFirstHand := signer == sender && sendingMember.Node == statement.Node
	if signer != member.Fingerprint && !isFirstHand {
		return false
	}
	if err := received.Signed.VerifyAndDecode(fsm.DomainAddress, received.PublicKey, &statement); err != nil {
		return false
	}
	return x.book.acceptStatement(statement, received)
}

// supersedeOwnStatement handles a received statement that names this node and is newer than the one in
// the book, as happens when the node has lost its book. Peers use the highest sequence number, so they
// would ignore the node's current address. If the statement is authentic, the node therefore signs one
// with a higher number. signer is the fingerprint of received.PublicKey. The result reports success.
func (x *addressExchange) supersedeOwnStatement(received *SignedAddress, signer dkek.Fingerprint) bool {
	if !x.mayAnnounce.Load() || !x.node.IsCurrentOrPastKey(signer) {
		return false
	}
	var statement AddressStatement
	if err := received.Signed.VerifyAndDecode(fsm.DomainAddress, received.PublicKey, &statement); err != nil {
		return false
	}
	err := x.ensureOwnStatement(statement.Sequence)
	return err == nil
}
