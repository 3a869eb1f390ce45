#include "textflag.h"

// func load(ranges []Range)
TEXT ·load(SB), NOSPLIT, $0-24
	MOVD ranges_base+0(FP), R0
	MOVD ranges_len+8(FP), R1

range:
	CBZ    R1, done
	SUB    $1, R1
	MOVD.P 8(R0), R2
	AND    $63, R2, R3

line:
	CBZ  R3, range
	SUB  $1, R3
	PRFM (R2), PLDL1KEEP
	ADD  $64, R2
	B    line

done:
	RET
