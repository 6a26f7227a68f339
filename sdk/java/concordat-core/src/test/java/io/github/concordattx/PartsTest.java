package io.github.concordattx;

import static com.tngtech.archunit.base.DescribedPredicate.not;
import static com.tngtech.archunit.core.domain.JavaClass.Predicates.belongToAnyOf;
import static com.tngtech.archunit.core.domain.JavaClass.Predicates.resideInAPackage;
import static com.tngtech.archunit.core.domain.JavaClass.Predicates.resideInAnyPackage;
import static com.tngtech.archunit.core.domain.JavaClass.Predicates.simpleName;
import static com.tngtech.archunit.lang.syntax.ArchRuleDefinition.classes;
import static com.tngtech.archunit.lang.syntax.ArchRuleDefinition.noClasses;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.tngtech.archunit.base.DescribedPredicate;
import com.tngtech.archunit.core.domain.JavaClass;
import com.tngtech.archunit.core.domain.JavaClasses;
import com.tngtech.archunit.core.importer.ClassFileImporter;
import com.tngtech.archunit.core.importer.ImportOption;
import com.tngtech.archunit.lang.ArchRule;
import io.github.concordattx.internal.branch.Syntax;
import io.github.concordattx.internal.branch.WrongImport;
import java.sql.DatabaseMetaData;
import java.util.List;
import java.util.Set;
import java.util.stream.Collectors;
import org.junit.jupiter.api.Test;

/** Enforces the library's layering, as defined in docs/design/libraries/README.md. */
class PartsTest {
    private static final String ROOT = "io.github.concordattx";
    private static final List<String> PARTS =
            List.of("support", "wire", "cluster", "branch", "localtx", "hold", "request", "caller", "adapters");

    /** The public types that internal layers may use. The rest of the public API is a facade above all layers. */
    private static final DescribedPredicate<JavaClass> SUPPORT_TYPES = belongToAnyOf(Action.class, Work.class);

    private static final DescribedPredicate<JavaClass> WIRE_TYPES = belongToAnyOf(
            ConcordatException.class,
            FrameworkHook.class,
            Isolation.class,
            NoTracing.class,
            OpenTelemetryTracing.class,
            Outcome.class,
            Result.class,
            Route.class,
            Tracing.class,
            Transport.class);

    private static final JavaClasses LIBRARY = new ClassFileImporter()
            .withImportOption(new ImportOption.DoNotIncludeTests())
            .importPackages(ROOT);

    private static DescribedPredicate<JavaClass> inPart(String part) {
        DescribedPredicate<JavaClass> inFolder = resideInAPackage(ROOT + ".internal." + part + "..");
        DescribedPredicate<JavaClass> members = switch (part) {
            case "support" -> inFolder.or(SUPPORT_TYPES);
            case "wire" -> inFolder.or(WIRE_TYPES);
            default -> inFolder;
        };
        return members.as("are in " + part);
    }

    private static ArchRule importsOnlyEarlierParts(String part) {
        DescribedPredicate<JavaClass> allowed =
                not(resideInAPackage(ROOT + "..")).as("are outside the library");
        for (String earlier : PARTS.subList(0, PARTS.indexOf(part) + 1)) {
            allowed = allowed.or(inPart(earlier));
        }
        return classes()
                .that(inPart(part))
                .should()
                .onlyDependOnClassesThat(allowed.onResultOf(JavaClass::getBaseComponentType));
    }

    @Test
    void aPartImportsOnlyThoseBeforeIt() {
        PARTS.forEach(part -> importsOnlyEarlierParts(part).check(LIBRARY));
    }

    @Test
    void aWrongImportIsFound() {
        JavaClasses wrong = new ClassFileImporter().importClasses(WrongImport.class);
        assertThatThrownBy(() -> importsOnlyEarlierParts("branch").check(wrong))
                .hasMessageContainingAll(ROOT + ".internal.request.Request", ROOT + ".Concordat");
    }

    @Test
    void noTwoFilesOfDifferentPackagesImportEachOther() {
        // The layer order cannot detect this, because some public types are treated as members of a layer.
        Set<List<String>> imports = LIBRARY.stream()
                .flatMap(type -> type.getDirectDependenciesFromSelf().stream())
                .filter(use -> !use.getOriginClass()
                        .getPackageName()
                        .equals(use.getTargetClass().getPackageName()))
                .map(use -> List.of(fileOf(use.getOriginClass()), fileOf(use.getTargetClass())))
                .collect(Collectors.toSet());

        assertThat(imports).isNotEmpty().noneMatch(pair -> imports.contains(List.of(pair.get(1), pair.get(0))));
    }

    private static String fileOf(JavaClass type) {
        return type.getName().replaceFirst("[$].*", "");
    }

    @Test
    void everyInternalClassIsInAPart() {
        String[] folders =
                PARTS.stream().map(part -> ROOT + ".internal." + part + "..").toArray(String[]::new);
        classes()
                .that(resideInAPackage(ROOT + ".internal..").and(not(simpleName("package-info"))))
                .should()
                .resideInAnyPackage(folders)
                .check(LIBRARY);
    }

    @Test
    void thePublicAdaptersShowThatThePublicApiIsEnough() {
        noClasses()
                .that(resideInAnyPackage(ROOT + ".http..", ROOT + ".servlet..", ROOT + ".dubbo..", ROOT + ".grpc.."))
                .should()
                .dependOnClassesThat(resideInAPackage(ROOT + ".internal.."))
                .check(LIBRARY);
    }

    @Test
    void onlyTheDialectsKnowWhichDatabaseItIs() {
        // The scanner is exempt, because it needs the dialect's syntax.
        noClasses()
                .that()
                .haveNameNotMatching(
                        ".*\\.(Dialect|Postgres|AwaitWriters|Mysql|LockTest|branch\\.TestMode|Syntax|SqlTextScanner)(\\$.*)?")
                .should()
                .dependOnClassesThat()
                .haveNameMatching(".*\\.(Postgres|Mysql|branch\\.TestMode|Dialect\\$Product)")
                .orShould()
                .accessClassesThat()
                .belongToAnyOf(Syntax.class, DatabaseMetaData.class)
                .check(LIBRARY);
    }
}
