package api

import "strconv"

// HeaderMembers carries the [Cluster.Version] of the responding node's member list. A client that has a
// different version fetches the list again.
const HeaderMembers = "X-Custodian-Members"

// Version identifies the member list, in the form INCARNATION.CHANGES. It does not cover the members' addresses.
func (c Cluster) Version() string {
	return strconv.FormatUint(c.Incarnation, 10) + "." + strconv.FormatUint(c.Changes, 10)
}
