package cause

// Causes that concern a node.
const (
	NodeEmptied Kind = "node_emptied" // node: the member's data directory may have been emptied
)
