package operator

// drafter writes plans. It signs none.
type drafter struct {
	*engine
	verbs *verbs // with the person as approver
}
