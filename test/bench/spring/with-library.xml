<?xml version="1.0" encoding="UTF-8"?>
<!-- Builds the application with the library of the same tree. All trees have one version number, so the library
     cannot pass through the local Maven repository. -->
<project xmlns="http://maven.apache.org/POM/4.0.0" xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
         xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 https://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>

  <groupId>io.github.concordat-tx</groupId>
  <artifactId>bench</artifactId>
  <version>0</version>
  <packaging>pom</packaging>

  <modules>
    <module>../../../sdk/java</module>
    <module>pom.xml</module>
  </modules>
</project>
