// Package simulation tests all features of the product together. It has only tests.
//
// A run starts real nodes on virtual time, on their own log or on that of a host. It draws steps
// from everything that users can do, and from faults. It compares the answers with a model that
// knows only what users were told. The properties that it checks are in property_test.go.
//
// A failure prints its seed, and a shortened list of its steps. The seed fixes the cluster, the steps,
// and the generators of keys, IDs and Raft's timers. Under go test, goroutines run in parallel, and a
// failure that depends on their order may need several tries.
//
//	go test ./node/internal/simulation                            # the same seeds each time
//	go test ./node/internal/simulation -run Simulation -for 10m   # new seeds: make simulate
//	go test ./node/internal/simulation -run Simulation -seed 42 -v
//
// Under internal/dev/seeded, the seed also fixes the order of goroutines, select cases, timers and maps,
// so nearly every run repeats with the same code. A goroutine then runs until it blocks: only go test
// finds races between two such points. The flag -twice runs seeds twice, and counts those that give the
// same lines and the same verdict.
//
//	go run ./internal/dev/seeded ./node/internal/simulation -run Simulation -for 10m   # make simulate-seeded
//	go run ./internal/dev/seeded ./node/internal/simulation -run Simulation -twice 40 -v
//
// An action must choose only with world.rand, and not by the order of a map, an ID, an address or who
// leads. pick ranks the choices by how they print. No test of this package may be parallel.
//
// An action does not skip a step because it is unwise. It expects a refusal or a warning, or that nothing
// is lost, and quotes the sentence of the manual that says so. To show that the simulation finds faults,
// make mutants puts known ones back: see TestKnownFaultsAreFound.
//
// Escrow and share files, backups, cluster files and stolen devices outlast the machines (kept_test.go).
// Each settled status is compared with them. After the loss of all machines, the run goes on in a
// cluster that is rebuilt from these files alone: mostly by a plan (rebuild_plan_test.go), and otherwise by single
// commands. Few seeds get that far, so the flag -rebuilds adds such a loss to each.
//
// About half of the approvals, of the calls of world.open and of the steps of a rekey go through package
// operator, with each person's own cluster file. Its process is killed at a random event or write, and another
// one resumes. A killed process sends nothing more, but it finishes a write to a file.
//
// Every fourth seed also draws plans (plan_test.go), and the flag -plans skips seeds without any. The author and the
// approvers run at the same time, and are killed. A plan that is left unfinished meets the next steps of the run.
//
// Another fourth draws tokens and logins at the Transit port (transit_test.go), and -transit skips seeds without any.
//
// In a further fourth, which -mixed runs, each node and spare has its own device and settings (equipment_test.go). All
// devices are software devices, of which some report the kind and the capabilities of hardware. These runs have plans,
// also during faults, and half of them have Transit. After each step, trials find out which protections hold
// (trials_test.go), and the status must not claim more (protections_test.go). The other runs try only people's files,
// whenever they have settled. A mixed cluster has its own log and the newest version, and lacks needsEqualDevices.
//
// A new feature adds its actions to one of the tables of actions. An action picks what it needs with
// pick, which ends the step if there is nothing. It sends requests with world.ask, which handles
// faults and refusals, and changes the model after the answer:
//
//	{"label a key", 1, func(w *world) {
//		c, k := w.anyCaller(), w.anyKey()
//		w.say("%v labels %s", c, k.name)
//		w.ask(c, api.KeyLabels, api.KeyLabelsRequest{Key: k.name, Labels: ...}, nil)
//		k.label = ...
//	}},
package simulation
