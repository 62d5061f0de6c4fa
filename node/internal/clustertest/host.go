package clustertest

import (
	"regexp"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/nodetest"
)

var hostTaskPattern = regexp.MustCompile(
	`host's administrator to (add|remove|transfer) the (?:server|leadership from \S+ to) ([\w-]+)`)

// ServerOf returns a member's server in the Raft group of its host.
func ServerOf(m *nodetest.Member) raft.Server {
	return raft.Server{ID: raft.ServerID(m.Name), Address: raft.ServerAddress(m.Host + ":7300")}
}

// AdministerHost does what a plan's progress asks of the host's administrator. It returns that, as in "add b", or ""
// if nothing is asked. It adds a server as a voter, and tries only once.
func AdministerHost(members []*nodetest.Member, progress string) string {
	task := hostTaskPattern.FindStringSubmatch(progress)
	if task == nil {
		return ""
	}
	server := raft.Server{ID: raft.ServerID(task[2])}
	for _, m := range members {
		if m.Name == task[2] {
			server = ServerOf(m)
		}
	}
	for _, m := range members {
		if m.Node == nil || m.Embedder.State() != raft.Leader {
			continue
		}
		switch task[1] {
		case "add":
			m.Embedder.AddVoter(server.ID, server.Address, 0, 0).Error()
		case "remove":
			m.Embedder.RemoveServer(server.ID, 0, 0).Error()
		case "transfer":
			m.Embedder.LeadershipTransferToServer(server.ID, server.Address).Error()
		}
		break
	}
	return task[1] + " " + task[2]
}
