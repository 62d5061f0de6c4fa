package main

import (
	_ "embed"
	"os"
	"path/filepath"
)

//go:embed agent.sh
var agentScript string

// agent makes what programs keep that use keys through the agent, and the agent's own state.
func (c *devCluster) agent() {
	c.run("go", "build", "-trimpath", "-o", c.work, "./cmd/age-plugin-keycustodian")
	check(os.Mkdir(c.at("agent"), 0o700))
	c.nodectl("key", "create", "released/etcd", "--type", "aes-256")
	c.nodectl("key", "rotate", "released/etcd")
	c.run("env", "-C", c.at("agent"), "PATH="+c.work+":"+os.Getenv("PATH"), "NODECTL_CLUSTER="+c.at("D/cluster.json"), "NODECTL_KEY="+c.at("D/operator.pem"),
		c.program, "agent", "--dir", filepath.Join(c.work, "sockets"), "--state", c.at("agent/state"),
		"--prefix", "released/", "--kms-key", "released/etcd", "--listen", "127.0.0.1:0",
		"--", "bash", "-euo", "pipefail", "-c", agentScript, "agent.sh", filepath.Join(c.work, "sockets"))
}
