package operator

// Event tells a person what happens.
type Event struct {
	Kind EventKind
	Text string // one line, without control characters
}

// Question asks whether to take a risk.
type Question struct {
	Topic Topic
	Text  string // what happens if the caller agrees
}
