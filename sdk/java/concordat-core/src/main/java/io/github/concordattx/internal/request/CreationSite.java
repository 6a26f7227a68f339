package io.github.concordattx.internal.request;

import io.github.concordattx.internal.support.Log;
import java.io.IOException;
import java.io.InputStream;
import java.lang.System.Logger.Level;
import java.lang.classfile.ClassFile;
import java.lang.classfile.CodeElement;
import java.lang.classfile.CodeModel;
import java.lang.classfile.Label;
import java.lang.classfile.MethodModel;
import java.lang.classfile.Opcode;
import java.lang.classfile.instruction.BranchInstruction;
import java.lang.classfile.instruction.InvokeDynamicInstruction;
import java.lang.classfile.instruction.InvokeInstruction;
import java.lang.classfile.instruction.LabelTarget;
import java.lang.classfile.instruction.LineNumber;
import java.lang.classfile.instruction.LookupSwitchInstruction;
import java.lang.classfile.instruction.ReturnInstruction;
import java.lang.classfile.instruction.SwitchCase;
import java.lang.classfile.instruction.TableSwitchInstruction;
import java.lang.classfile.instruction.ThrowInstruction;
import java.lang.constant.DirectMethodHandleDesc;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/**
 * The place at which a method creates a <em>closure</em>: a lambda, a method reference or an anonymous class. It is read
 * from the class file, because a stack frame tells neither which method encloses a lambda nor which branch leads to it.
 *
 * @param host the class that has the method
 * @param place the class, method and line, as a stack trace shows them
 * @param laterLines the lines that the method can reach once it has created the closure
 * @param receiver the class whose method is invoked next, which usually receives the closure
 */
record CreationSite(Class<?> host, StackTraceElement place, Set<Integer> laterLines, String receiver) {
    /** Returns the class that creates a closure, or null if the given class is not a closure. */
    static Class<?> hostOf(Class<?> type) {
        try {
            int end = type.getName().indexOf("$$Lambda");
            if (type.isHidden() && end > 0) {
                return Class.forName(type.getName().substring(0, end), false, type.getClassLoader());
            }
            return type.isAnonymousClass() ? type.getEnclosingClass() : null;
        } catch (ClassNotFoundException | LinkageError _) {
            return null; // Generated code may name a class that does not exist.
        }
    }

    boolean isIn(StackTraceElement frame) {
        return frame.getClassName().equals(place.getClassName())
                && frame.getMethodName().equals(place.getMethodName());
    }

    /** Returns whether a frame is executing this site's method, and may have passed the site. */
    boolean precedes(StackTraceElement frame) {
        return isIn(frame) && laterLines.contains(frame.getLineNumber());
    }

    /**
     * Returns the sites in a class that create a closure. There are none if the class file is unavailable.
     *
     * @param closure the name of the method that a lambda or method reference runs, or that of an anonymous class
     */
    static List<CreationSite> find(Class<?> host, String closure) {
        return methodsOf(host).stream()
                .filter(method -> !method.methodName().equalsString("$deserializeLambda$"))
                .flatMap(method -> inMethod(host, method, closure).stream())
                .toList();
    }

    /** Returns no methods if the class file is unavailable, as it is for a generated class. */
    static List<MethodModel> methodsOf(Class<?> type) {
        try (InputStream file = type.getResourceAsStream("/" + type.getName().replace('.', '/') + ".class")) {
            return file == null
                    ? List.of()
                    : ClassFile.of().parse(file.readAllBytes()).methods();
        } catch (IOException | IllegalArgumentException e) {
            Log.LOG.log(Level.DEBUG, "cannot read the class file of " + type.getName(), e);
            return List.of();
        }
    }

    private static List<CreationSite> inMethod(Class<?> host, MethodModel method, String closure) {
        List<CodeElement> code = method.code().map(CodeModel::elementList).orElse(List.of());
        List<CreationSite> sites = new ArrayList<>();
        for (int i = 0; i < code.size(); i++) {
            if (creates(code.get(i), closure)) {
                int[] lines = lines(code);
                StackTraceElement place = new StackTraceElement(
                        host.getName(), method.methodName().stringValue(), null, lines[i]);
                Set<Integer> later =
                        reachable(code, i).stream().mapToObj(at -> lines[at]).collect(Collectors.toSet());
                sites.add(new CreationSite(host, place, later, receiver(code.subList(i + 1, code.size()))));
            }
        }
        return sites;
    }

    private static boolean creates(CodeElement element, String closure) {
        return switch (element) {
            case InvokeDynamicInstruction lambda ->
                lambda.bootstrapMethod().owner().displayName().equals("LambdaMetafactory")
                        && lambda.bootstrapArgs().get(1) instanceof DirectMethodHandleDesc body
                        && body.methodName().equals(closure);
            case InvokeInstruction call ->
                call.name().equalsString("<init>") && ownerOf(call).equals(closure);
            default -> false;
        };
    }

    private static String receiver(List<CodeElement> following) {
        return following.stream()
                .flatMap(element -> element instanceof InvokeInstruction call ? Stream.of(ownerOf(call)) : null)
                .findFirst()
                .orElse("");
    }

    static String ownerOf(InvokeInstruction call) {
        return call.owner().asInternalName().replace('/', '.');
    }

    /** Returns the line of each element. Without debugging information it is -1, as in a stack trace. */
    private static int[] lines(List<CodeElement> code) {
        int[] lines = new int[code.size()];
        int line = -1;
        for (int i = 0; i < lines.length; i++) {
            line = code.get(i) instanceof LineNumber number ? number.line() : line;
            lines[i] = line;
        }
        return lines;
    }

    /** Returns the indexes of the instructions that control can reach from {@code start} without an exception. */
    private static BitSet reachable(List<CodeElement> code, int start) {
        Map<Label, Integer> labels = new HashMap<>();
        for (int i = 0; i < code.size(); i++) {
            if (code.get(i) instanceof LabelTarget target) {
                labels.put(target.label(), i);
            }
        }

        BitSet reached = new BitSet();
        Deque<Integer> pending = new ArrayDeque<>(List.of(start));
        while (!pending.isEmpty()) {
            int at = pending.pop();
            if (!reached.get(at)) {
                reached.set(at);
                jumps(code.get(at)).map(labels::get).forEach(pending::push);
                if (fallsThrough(code.get(at))) {
                    pending.push(at + 1);
                }
            }
        }

        // A label precedes its line's number, and so would count for the line before it.
        labels.values().forEach(reached::clear);
        return reached;
    }

    private static Stream<Label> jumps(CodeElement element) {
        return switch (element) {
            case BranchInstruction branch -> Stream.of(branch.target());
            case TableSwitchInstruction table -> targets(table.cases(), table.defaultTarget());
            case LookupSwitchInstruction lookup -> targets(lookup.cases(), lookup.defaultTarget());
            default -> Stream.empty();
        };
    }

    private static Stream<Label> targets(List<SwitchCase> cases, Label otherwise) {
        return Stream.concat(cases.stream().map(SwitchCase::target), Stream.of(otherwise));
    }

    private static boolean fallsThrough(CodeElement element) {
        return switch (element) {
            case BranchInstruction branch -> branch.opcode() != Opcode.GOTO && branch.opcode() != Opcode.GOTO_W;
            case ReturnInstruction _, ThrowInstruction _, TableSwitchInstruction _, LookupSwitchInstruction _ -> false;
            default -> true;
        };
    }
}
