package fsm

// MemberReportCausesSince is the command version from which members add machine-readable causes to the reports that
// they send each other. Below it, a member may reject a report with such a field. The reports are not replicated.
const MemberReportCausesSince = 15
