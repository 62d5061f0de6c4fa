package hints

// AddSink is the remedy for a node without a required audit sink in a cluster whose policy requires auditing.
const AddSink = "set audit-required in that node's configuration and restart it, " +
	"or turn the policy off with nodectl operator policy --require-audit=false"
