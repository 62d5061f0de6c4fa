// Package transport connects the nodes of a cluster to each other and to their clients. It is for the
// components of a node, and for programs that share a port with an embedded node or test one in memory.
// The part of its API that the module's testdata/api.txt lists is stable, and the rest may change.
//
// A node serves Raft, requests from other nodes (peer RPC), gossip, join requests and its HTTP API
// on one port, unless [Config.APIListen] gives the API its own. These connections use TLS 1.3, and
// ALPN selects the protocol. There is no certificate authority: a node has a self-signed
// certificate, and is identified by the [Fingerprint] of its public key. A [Directory] tells the
// package which fingerprints belong to members of the cluster. The package does not interpret the
// requests that it carries.
//
// Start with [NewIdentity] and [Listen], which returns a [Server]. Then pass [Server.Raft] to
// hashicorp/raft, register peer RPC methods with [Peers.Handle], serve [Server.APIListener] with
// net/http, and call [Server.StartGossip]:
//
//	identity, err := transport.NewIdentity(key)
//	server, err := transport.Listen(transport.Config{
//		Identity: identity, Listen: "10.0.0.1:7400", Directory: members,
//	})
//	layer := raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
//		Stream: server.Raft(), MaxPool: 3, MaxRPCsInFlight: 1, Timeout: 10 * time.Second,
//	})
//	go http.Serve(server.APIListener(), handler)
//
// The package maintains these invariants:
//
//   - A caller is admitted to Raft, peer RPC or gossip only if it has proven that it holds a key
//     which the Directory lists as a member's. Peer RPC repeats the lookup for every request.
//   - Once the Directory has dropped a member and [Server.Disconnect] has returned, that member
//     cannot use Raft, peer RPC or gossip, even on a connection that was being set up at the time.
//     The only contact left is a request that this node itself sends with [Peers.CallRemoved].
//   - A dial reaches the holder of the requested fingerprint, or fails.
//   - Handshakes from hosts at which a member has been seen have their own limits, so a flood of
//     connections from other hosts does not lock the members out.
//
// Names, validity dates and extensions in a peer's certificate are ignored. Gossip events are
// only hints, because any member can forge them. Anybody can connect to the API listener, so the
// API must authorise its callers itself.
//
// [NewMemory] returns an in-memory network for tests, including those of a program that embeds a
// node. [NewShared] lets an embedded node use the port of that program.
package transport
