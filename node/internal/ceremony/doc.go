// Package ceremony opens ceremonies and carries out this node's part in them.
//
// A ceremony is a sensitive action that normally needs signed approvals, usually from the operators.
// Most of the code here serves the ceremonies that move shares of the DKEK (device key encryption key):
//
//   - A create generates or imports the DKEK, and deals its shares to the holders.
//   - A reshare replaces all shares. In a rekey, it replaces the DKEK itself.
//   - A provision loads the DKEK into one node's device.
//   - A drill tests shares and wrapped keys in a scratch device, which is erased afterwards.
//   - An export writes the DKEK to share files, and an escrow deals shares of it to people.
//   - A rewrap wraps the keys under the new DKEK after a rekey.
//   - A key import brings in plaintext keys. If the node wraps them in its own memory instead of in a
//     device, it gathers shares to obtain the DKEK.
//
// The replicated state (package fsm) records each ceremony's request, approvals and progress. A
// malicious Raft leader can forge that state, so it only tells a node when to act. Whether the node
// may act is decided by signatures that the node verifies itself.
//
// Start with [Manager]. [Manager.Open] builds and commits a ceremony request. Every node then starts
// a [runner] for the ceremony, which repeatedly reads the state and performs the node's next step.
// The function that chooses and performs that step depends on the kind of ceremony, and is listed in
// [kindSpecs]. [Manager.releaseToNode] handles another node's request for a share. DESIGN.md describes
// the protocols.
//
// A node that receives shares in a ceremony is a recipient. It generates a recipient key for that
// ceremony alone, and the public half becomes part of the request that the operators sign.
//
// The package maintains these invariants:
//
//   - Before a share leaves this node, the node verifies the approvals against its pinned operators,
//     commits a record of the release, and writes that record to its own disk.
//   - A share that is sent to another node is encrypted to the recipient key that the ceremony request
//     names or, in an escrow, to the public key of a person.
//   - A recipient's decryption key and a dealer's sub-shares are stored only in memory. If a restart
//     destroys one that is still needed, the node closes the ceremony as lost. It never does so
//     because another node claims to have lost something.
//   - Before it loads shares into an HSM, the node checks that the approved request names that HSM.
//   - If the success of a ceremony can make a new sharing the current one, a node closes it as a
//     success only after enough holders have confirmed that they can read their new shares.
package ceremony
