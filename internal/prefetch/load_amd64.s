#include "textflag.h"

// func load(ranges []Range)
TEXT ·load(SB), NOSPLIT, $0-24
	MOVQ ranges_base+0(FP), SI
	MOVQ ranges_len+8(FP), CX

range:
	DECQ CX
	JMI  done
	MOVQ (SI), AX
	ADDQ $8, SI
	MOVQ AX, BX
	ANDQ $63, BX

line:
	DECQ       BX
	JMI        range
	PREFETCHT0 (AX)
	ADDQ       $64, AX
	JMP        line

done:
	RET
