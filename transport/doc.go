// Package transport carries bytes between authenticated peers: one port, TLS
// 1.3 with self-signed certificates on both sides, and ALPN to choose what is
// spoken. It knows fingerprints, addresses and who is a member; it does not
// know what the bytes mean.
//
// Start with [NewIdentity] and [Listen]; then hand [Server.Raft] to
// hashicorp/raft, register peer methods with [Peers.Handle], serve
// [Server.APIListener] with net/http, and start [Server.StartGossip].
//
//	identity, err := transport.NewIdentity(key)
//	server, err := transport.Listen(transport.Config{
//		Identity: identity, Listen: "10.0.0.1:7400", Directory: members,
//	})
//	layer := raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
//		Stream: server.Raft(), MaxIdleStreams: 3, MaxRPCsInFlight: 1, Timeout: 10 * time.Second,
//	})
//	go http.Serve(server.API(), handler)
//
// Guaranteed:
//
//   - Each peer that speaks Raft, peer RPC or gossip has the private key of a fingerprint that
//     the [Directory] called a member, at the handshake and, for peer RPC, at every request.
//   - After [Server.Disconnect], no connection of that fingerprint is open.
//   - A dial ends at the fingerprint that was asked for, or fails.
//   - A flood of handshakes does not keep members out.
//
// Not guaranteed: names, validity dates and extensions in peers' certificates are ignored.
// What gossip says is only a hint. Callers of the API listener are strangers until the API has
// looked up their fingerprint.
//
// [NewMemory] is a network without sockets for tests, the embedder's included.
//
// Compatibility: later versions keep what testdata/api.txt lists of this package, which is
// what programs reach through the API of a node. The rest is for the parts of a node, and may
// change.
package transport
