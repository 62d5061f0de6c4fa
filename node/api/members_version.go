package api

import "strconv"

// HeaderMembers has the [Cluster.Version] of the answering node's list of members. A client that
// knows another version asks for the list.
const HeaderMembers = "X-Custodian-Members"

// Version identifies a list of members, apart from their addresses: INCARNATION.CHANGES.
func (c Cluster) Version() string {
	return strconv.FormatUint(c.Incarnation, 10) + "." + strconv.FormatUint(c.Changes, 10)
}
