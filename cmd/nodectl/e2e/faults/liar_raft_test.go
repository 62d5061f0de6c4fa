//go:build faults

package faults

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/bits"
	"slices"
	"strconv"
	"time"

	"github.com/fxamacker/cbor/v2"
	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// lyingLeader is an impostor that leads: Raft believes any member that names a newer term. The
// honest nodes take over whatever log and state it sends.
type lyingLeader struct {
	*proctest.Impostor
	honest  []*proctest.Node
	voters  map[*proctest.Node]raft.ServerID // the honest nodes' IDs in Raft
	addr    string
	carrier *raft.NetworkTransport
}

// newLyingLeader kills a node and replaces it, with its key and at its address.
func newLyingLeader(p *proctest.Cluster, n *proctest.Node) *lyingLeader {
	p.T.Helper()
	n.Kill()
	u := &lyingLeader{addr: n.Addr, honest: slices.DeleteFunc(slices.Clone(p.Nodes), func(other *proctest.Node) bool { return other == n })}
	u.Impostor, u.voters = p.Impersonate(n, n.Addr), map[*proctest.Node]raft.ServerID{}
	for _, other := range u.honest {
		id, _ := other.NodeKey()
		u.voters[other] = raft.ServerID(id.String())
	}
	u.carrier = raft.NewNetworkTransport(u.Server.Raft(), 1, 10*time.Second, io.Discard)
	done := make(chan struct{})
	p.T.Cleanup(func() {
		close(done)
		u.carrier.Close()
	})
	go func() { // it gives no votes and accepts no entries
		for {
			select {
			case <-done:
				return
			case rpc := <-u.carrier.Consumer():
				rpc.Respond(nil, errors.New("no"))
			}
		}
	}()
	return u
}

func (u *lyingLeader) header() raft.RPCHeader {
	return raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(u.ID.String()), Addr: []byte(u.addr)}
}

// newTerm returns a term that no honest node has seen or is about to be elected in. With two leaders in one
// term, a node would take an entry of the one for the entry of the other that it has at that index.
func (u *lyingLeader) newTerm(ctx context.Context) (term uint64, err error) {
	for _, n := range u.honest {
		metrics, err := n.Metrics(ctx)
		if err != nil {
			return 0, err
		}
		found := proctest.RaftTerm.FindStringSubmatch(metrics)
		if found == nil {
			return 0, fmt.Errorf("%s tells no term", n.Name)
		}
		seen, err := strconv.ParseFloat(found[1], 64)
		if err != nil {
			return 0, err
		}
		term = max(term, uint64(seen)+10)
	}
	return term, nil
}

// logEnd returns the term and index of a node's last entry.
func (u *lyingLeader) logEnd(ctx context.Context, n *proctest.Node) (term, index uint64, err error) {
	var end struct {
		Term  uint64 `cbor:"1,keyasint"`
		Index uint64 `cbor:"2,keyasint"`
	}
	err = u.Call(ctx, n, "log.end", struct{}{}, &end)
	return end.Term, end.Index, err
}

// install replaces the state of all honest nodes with a snapshot, and waits until they use it.
func (u *lyingLeader) install(state *forgedState) {
	u.T.Helper()
	servers := raft.Configuration{Servers: []raft.Server{{Suffrage: raft.Voter, ID: raft.ServerID(u.ID.String()), Address: raft.ServerAddress(u.addr)}}}
	for _, n := range u.honest {
		servers.Servers = append(servers.Servers, raft.Server{Suffrage: raft.Voter, ID: u.voters[n], Address: raft.ServerAddress(n.Addr)})
	}
	proctest.Eventually(u.T, "the snapshot is taken", func(ctx context.Context) error {
		term, err := u.newTerm(ctx)
		if err != nil {
			return err
		}
		index := state.machine.AppliedIndex()
		for _, n := range u.honest {
			_, last, err := u.logEnd(ctx, n)
			if err != nil {
				return err
			}
			index = max(index, last)
		}
		index += 1000
		content, err := state.snapshot(index)
		if err != nil {
			u.T.Fatal(err)
		}
		for _, n := range u.honest {
			request := &raft.InstallSnapshotRequest{
				RPCHeader: u.header(), SnapshotVersion: raft.SnapshotVersionMax, Term: term, LastLogIndex: index, LastLogTerm: term,
				Configuration: raft.EncodeConfiguration(servers), ConfigurationIndex: index, Size: int64(len(content)),
			}
			var answer raft.InstallSnapshotResponse
			if err := u.carrier.InstallSnapshot(u.voters[n], raft.ServerAddress(n.Addr), request, &answer, bytes.NewReader(content)); err != nil ||
				!answer.Success {
				return fmt.Errorf("%s: %+v, %w", n.Name, answer, err)
			}
		}
		return nil
	})
}

// append writes commands into the logs of all honest nodes, and says that they are committed.
// No honest leader has checked them.
func (u *lyingLeader) append(commands ...[]byte) {
	u.T.Helper()
	proctest.Eventually(u.T, "the entries are taken", func(ctx context.Context) (err error) {
		// If only one node has accepted a try, the two nodes must first elect a leader between
		// them. They cannot do that while the lyingLeader leads.
		if _, _, err := u.oneEnd(ctx); err != nil {
			return err
		}
		u.reign(func(term uint64) { err = u.appendIn(ctx, term, commands) })
		return err
	})
}

// oneEnd returns the last entry of the honest nodes, if all have the same.
func (u *lyingLeader) oneEnd(ctx context.Context) (term, last uint64, err error) {
	for i, n := range u.honest {
		t, index, err := u.logEnd(ctx, n)
		if err != nil {
			return 0, 0, err
		}
		if i > 0 && (t != term || index != last) {
			return 0, 0, fmt.Errorf("%s has entry %d of term %d, another has %d of %d", n.Name, index, t, last, term)
		}
		term, last = t, index
	}
	return term, last, nil
}

// appendIn appends in a term in which no other node leads, so that no log grows by itself. If
// only one node accepts a try, it becomes the next leader, and another try changes nothing.
func (u *lyingLeader) appendIn(ctx context.Context, term uint64, commands [][]byte) error {
	lastTerm, last, err := u.oneEnd(ctx)
	if err != nil {
		return err
	}
	for _, n := range u.honest {
		request := &raft.AppendEntriesRequest{
			RPCHeader: u.header(), Term: term, PrevLogEntry: last, PrevLogTerm: lastTerm, LeaderCommitIndex: last + uint64(len(commands)),
		}
		for i, command := range commands {
			request.Entries = append(request.Entries, &raft.Log{Index: last + 1 + uint64(i), Term: term, Type: raft.LogCommand, Data: command})
		}
		var answer raft.AppendEntriesResponse
		if err := u.carrier.AppendEntries(u.voters[n], raft.ServerAddress(n.Addr), request, &answer); err != nil || !answer.Success {
			return fmt.Errorf("%s: %+v, %w", n.Name, answer, err)
		}
	}
	return nil
}

// reign makes the honest nodes accept the lyingLeader as their leader while do runs. do gets the
// term.
func (u *lyingLeader) reign(do func(term uint64)) {
	u.T.Helper()
	done, ended := make(chan struct{}), make(chan struct{})
	led := make(chan uint64, 1)
	go func() {
		defer close(ended)
		for {
			term, err := u.newTerm(context.Background())
			for err == nil {
				for n, id := range u.voters {
					var answer raft.AppendEntriesResponse
					request := &raft.AppendEntriesRequest{RPCHeader: u.header(), Term: term}
					if err = u.carrier.AppendEntries(id, raft.ServerAddress(n.Addr), request, &answer); err == nil && answer.Term > term {
						err = errors.New("there is a newer term")
					}
				}
				if err == nil {
					select {
					case led <- term:
					default:
					}
				}
				select {
				case <-done:
					return
				case <-time.After(devcmd.PollInterval):
				}
			}
			select {
			case <-done:
				return
			default:
			}
		}
	}()
	select {
	case term := <-led:
		do(term)
	case <-time.After(proctest.SettleTime):
		u.T.Error("no node accepts it as the leader")
	}
	close(done)
	<-ended
}

// forgedState is a state with changed or added rows, which no command has made: see "Snapshot
// of the replicated state" in fsm/FORMAT.md.
type forgedState struct {
	machine    *fsm.Machine
	ceremonies []*fsm.Ceremony          // added
	governs    []*fsm.OperatorSetRecord // added after the existing ones
}

// snapshot writes the state, with matching sums and digest.
func (s *forgedState) snapshot(index uint64) ([]byte, error) {
	mode, err := cbor.CoreDetEncOptions().EncMode()
	if err != nil {
		return nil, err
	}
	var genuine bytes.Buffer
	if _, err := s.machine.State().Snapshot().WriteTo(&genuine); err != nil {
		return nil, err
	}
	const magic = len("KCSTATE\n")
	rest := genuine.Bytes()[magic:]
	chunk := func() (content []byte) {
		size := binary.BigEndian.Uint32(rest)
		content, rest = rest[4:4+size], rest[4+size:]
		return content
	}
	var header fsm.SnapshotHeader
	if err := cbor.Unmarshal(chunk(), &header); err != nil {
		return nil, err
	}
	header.Index = index
	var body bytes.Buffer
	digest := []byte("keycustodian v1 state\x00")
	digest = binary.BigEndian.AppendUint64(digest, uint64(header.Time))
	digest = binary.BigEndian.AppendUint64(digest, header.AuditSeq)
	digest = append(digest, header.AuditHead[:]...)
	for i := range header.Counts {
		table := fsm.Table(i + 1)
		var rows [][]byte
		for range header.Counts[i] {
			rows = append(rows, chunk())
		}
		if rows, err = s.add(mode, table, rows); err != nil {
			return nil, err
		}
		header.Counts[i] = uint64(len(rows))
		var sum [4]uint64
		for _, row := range rows {
			body.Write(binary.BigEndian.AppendUint32(nil, uint32(len(row))))
			body.Write(row)
			if table == fsm.TableRequests {
				var fields map[uint64]cbor.RawMessage
				if err := cbor.Unmarshal(row, &fields); err != nil {
					return nil, err
				}
				delete(fields, 5) // the digest does not cover the message
				if row, err = mode.Marshal(fields); err != nil {
					return nil, err
				}
			}
			hash := sha256.Sum256(slices.Concat([]byte("keycustodian v1 row\x00"), []byte{byte(table)}, row))
			var carry uint64
			for word := range sum {
				sum[word], carry = bits.Add64(sum[word], binary.LittleEndian.Uint64(hash[8*word:]), carry)
			}
		}
		digest = binary.BigEndian.AppendUint64(digest, header.Counts[i])
		for _, word := range sum {
			digest = binary.LittleEndian.AppendUint64(digest, word)
		}
	}
	header.Digest = dkek.Hash(sha256.Sum256(digest))
	encoded, err := mode.Marshal(&header)
	if err != nil {
		return nil, err
	}
	whole := slices.Concat(genuine.Bytes()[:magic], binary.BigEndian.AppendUint32(nil, uint32(len(encoded))), encoded, body.Bytes())
	trailer := sha256.Sum256(whole)
	return append(whole, trailer[:]...), nil
}

// add inserts the added rows into a table, in the right order.
func (s *forgedState) add(mode cbor.EncMode, table fsm.Table, rows [][]byte) ([][]byte, error) {
	switch table {
	case fsm.TableCeremonies:
		id := func(row []byte) []byte {
			var c fsm.Ceremony
			cbor.Unmarshal(row, &c)
			return c.ID[:]
		}
		for _, c := range s.ceremonies {
			row, err := mode.Marshal(c)
			if err != nil {
				return nil, err
			}
			rows = append(rows, row)
		}
		slices.SortFunc(rows, func(a, b []byte) int { return bytes.Compare(id(a), id(b)) })
	case fsm.TableGoverns:
		for _, g := range s.governs {
			row, err := mode.Marshal(g)
			if err != nil {
				return nil, err
			}
			rows = append(rows, row)
		}
	}
	return rows, nil
}
