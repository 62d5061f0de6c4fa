package main

import (
	_ "embed"
	"os"
	"path/filepath"
	"slices"
)

//go:embed agent.sh
var agentScript string

// agent makes what programs keep that use keys through the agent, and the agent's own state.
func (c *devCluster) agent() {
	c.run("go", "build", "-trimpath", "-o", c.work, "./cmd/age-plugin-keycustodian")
	check(os.Mkdir(c.at("agent"), 0o700))
	c.nodectl("key", "create", "released/etcd", "--type", "aes-256")
	c.nodectl("key", "rotate", "released/etcd")
	c.underAgent(agentScript, "--kms-key", "released/etcd")
}

// underAgent runs a script in the folder agent. Its argument is the folder of the agent's sockets.
func (c *devCluster) underAgent(script string, flags ...string) {
	sockets := filepath.Join(c.work, "sockets")
	c.run("env", slices.Concat(
		[]string{"-C", c.at("agent"), "PATH=" + c.work + ":" + os.Getenv("PATH")},
		[]string{"NODECTL_CLUSTER=" + c.at("D/cluster.json"), "NODECTL_KEY=" + c.at("D/operator.pem")},
		[]string{c.program, "agent", "--dir", sockets, "--state", c.at("agent/state"), "--prefix", "released/",
			"--listen", "127.0.0.1:0"},
		flags, []string{"--", "bash", "-euo", "pipefail", "-c", script, "bash", sockets})...)
}
